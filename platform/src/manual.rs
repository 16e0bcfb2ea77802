//! Man pages and shell completions, generated from a program's command-line grammar.

use std::io;
use std::path::Path;

use clap::Command;
use clap_complete::Shell;

use crate::{feature_level, terminal};

/// If the process was started as `PROGRAM --write-manual DIR`, writes the files of the program
/// `name` below `DIR`, which is a `share` directory, and exits. `packaging/install.sh` does this.
pub fn write_if_requested(name: &'static str, grammar: fn() -> Command) {
    let arguments: Vec<_> = std::env::args_os().skip(1).collect();
    let [flag, share] = arguments.as_slice() else {
        return;
    };
    if flag != "--write-manual" {
        return;
    }
    if let Err(error) = write(name, grammar().name(name), Path::new(share)) {
        terminal::report("error", &format!("cannot write the manual: {error}"));
        std::process::exit(1);
    }
    std::process::exit(0);
}

fn write(name: &str, command: Command, share: &Path) -> io::Result<()> {
    let directory = |path: &str| {
        let directory = share.join(path);
        std::fs::create_dir_all(&directory).map(|()| directory)
    };
    for (shell, parent, file) in [
        (Shell::Bash, "bash-completion/completions", name.to_owned()),
        (Shell::Zsh, "zsh/site-functions", format!("_{name}")),
        (
            Shell::Fish,
            "fish/vendor_completions.d",
            format!("{name}.fish"),
        ),
    ] {
        let mut script = Vec::new();
        clap_complete::generate(shell, &mut command.clone(), name, &mut script);
        std::fs::write(directory(parent)?.join(file), script)?;
    }
    let mut command = command.disable_help_subcommand(true);
    command.build();
    write_pages(&command, &directory("man/man1")?)
}

fn write_pages(command: &Command, directory: &Path) -> io::Result<()> {
    let source = format!("Ashlar {}", feature_level::RELEASE);
    let page = clap_mangen::Man::new(command.clone()).source(source);
    page.generate_to(directory)?;
    let mut visible = command.get_subcommands().filter(|c| !c.is_hide_set());
    visible.try_for_each(|subcommand| write_pages(subcommand, directory))
}
