//! The repository's own rules (CONTRIBUTING.md) that no lint checks, most of them for its Rust files; and links in its documents.
//!
//! Every file opens with a `//!` header.
#![expect(clippy::unwrap_used, reason = "tests")]

use std::path::{Path, PathBuf};

/// Directories that hold no source of this repository.
const SKIPPED: [&str; 2] = ["target", ".git"];

struct Source {
    /// From the root of the repository, with `/`.
    name: String,
    text: String,
}

impl Source {
    /// The lines of the `//!` header.
    fn header(&self) -> impl Iterator<Item = &str> {
        self.text.lines().take_while(|line| line.starts_with("//!"))
    }

    /// Code without comments and without what stands in (one-line) strings, with the lines' numbers.
    fn code(&self) -> impl Iterator<Item = (usize, String)> {
        let numbered = self.text.lines().enumerate();
        numbered.map(|(index, line)| (index + 1, without_strings(line)))
    }
}

/// A line up to its comment; strings are emptied.
fn without_strings(line: &str) -> String {
    let mut out = String::new();
    let mut quoted = false;
    let mut chars = line.chars().peekable();
    while let Some(c) = chars.next() {
        match c {
            '\\' if quoted => drop(chars.next()),
            // The character '"', which opens nothing.
            '\'' if !quoted && chars.peek() == Some(&'"') => drop(chars.next()),
            '"' => quoted = !quoted,
            '/' if !quoted && chars.peek() == Some(&'/') => break,
            _ if quoted => {}
            c => out.push(c),
        }
    }
    out
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .parent()
        .unwrap()
        .to_owned()
}

/// Files whose names end with `ending`.
fn collect(ending: &str, directory: &Path, root: &Path, sources: &mut Vec<Source>) {
    for entry in std::fs::read_dir(directory).unwrap() {
        let entry = entry.unwrap();
        let (path, name) = (entry.path(), entry.file_name());
        let name = name.to_string_lossy();
        if entry.file_type().unwrap().is_dir() {
            // Hidden ones and `target-*`, too, as in .gitignore.
            let skipped = SKIPPED.iter().any(|s| name == *s) || name.starts_with('.');
            if !skipped && !name.starts_with("target-") {
                collect(ending, &path, root, sources);
            }
        } else if name.ends_with(ending) {
            let relative = path.strip_prefix(root).unwrap();
            sources.push(Source {
                name: relative.to_string_lossy().into_owned(),
                text: std::fs::read_to_string(&path).unwrap(),
            });
        }
    }
}

fn all_that_end_with(ending: &str, at_least: usize) -> Vec<Source> {
    let (root, mut found) = (root(), Vec::new());
    collect(ending, &root, &root, &mut found);
    found.sort_by(|a, b| a.name.cmp(&b.name));
    // Else everything below would pass.
    assert!(found.len() >= at_least, "only {} files found", found.len());
    found
}

fn sources() -> Vec<Source> {
    all_that_end_with(".rs", 100)
}

fn assert_none(broken: Vec<String>) {
    assert!(broken.is_empty(), "\n{}", broken.join("\n"));
}

#[test]
fn every_file_says_what_it_is_for() {
    let silent = sources()
        .into_iter()
        .filter(|s| s.header().next().is_none());
    assert_none(
        silent
            .map(|s| format!("{}: has no `//!` header", s.name))
            .collect(),
    );
}

#[test]
fn nothing_is_left_to_do_and_no_lint_is_silenced() {
    // In two parts, so that this file passes.
    let forbidden = [
        (concat!("todo", "!"), "write it, or an error"),
        (concat!("unimplemented", "!"), "write it, or an error"),
        (concat!("#[", "allow("), "use #[expect(…, reason = \"…\")]"),
        (
            concat!("#![", "allow("),
            "use #![expect(…, reason = \"…\")]",
        ),
        // In a cfg_attr.
        (concat!(", ", "allow("), "use expect(…, reason = \"…\")"),
    ];
    let mut broken = Vec::new();
    for source in sources() {
        for (number, line) in source.code() {
            for (text, instead) in forbidden {
                if line.contains(text) {
                    broken.push(format!("{}:{number}: {text} ({instead})", source.name));
                }
            }
        }
    }
    assert_none(broken);
}

/// Cargo ignores a file that no `mod` line names, and its tests would silently never run.
#[test]
fn every_file_of_tests_is_compiled() {
    let (root, sources) = (root(), sources());
    let mut broken = Vec::new();
    for source in sources.iter().filter(|s| s.text.contains("test]")) {
        let module = source.name.trim_end_matches(".rs").trim_end_matches("/mod");
        let (parent, name) = module.rsplit_once('/').unwrap();
        let manifest = root.join(parent).with_file_name("Cargo.toml");
        let is_test_target = parent.ends_with("/tests")
            && std::fs::read_to_string(manifest).is_ok_and(|text| {
                !text.contains("autotests = false") || text.contains(&format!("name = \"{name}\""))
            });
        let declaration = format!("mod {name};");
        let is_module = sources.iter().any(|other| {
            let path = Path::new(&other.name);
            let is_near =
                path.parent() == Some(parent.as_ref()) || other.name == format!("{parent}.rs");
            is_near && other.text.contains(&declaration)
        });
        if !(is_test_target || is_module || matches!(name, "lib" | "main")) {
            broken.push(format!("{}: `{declaration}` is missing", source.name));
        }
    }
    assert_none(broken);
}

/// The dashboard's binary has only the files that `assets.rs` names.
#[test]
fn the_dashboard_has_every_module_and_runbook() {
    let list = "metadata-raft/src/dashboard/assets.rs";
    let listed = std::fs::read_to_string(root().join(list)).unwrap();
    let mut broken = Vec::new();
    for (directory, ending) in [
        ("metadata-raft/src/dashboard/web/", ".js"),
        ("docs/runbooks/", ".md"),
    ] {
        for file in all_that_end_with(ending, 10) {
            let name = file.name.trim_end_matches(ending).strip_prefix(directory);
            if name.is_some_and(|name| !listed.contains(&format!("{name:?},"))) {
                broken.push(format!("{}: add it to {list}", file.name));
            }
        }
    }
    assert_none(broken);
}

/// What links call a heading, as GitHub makes it.
fn anchor(heading: &str) -> String {
    let text = heading.trim_start_matches('#').trim().to_lowercase();
    let kept = text
        .chars()
        .filter(|c| c.is_alphanumeric() || matches!(c, ' ' | '-' | '_'));
    kept.map(|c| if c == ' ' { '-' } else { c }).collect()
}

/// Where the links of a document lead, but for those to other sites.
fn links(text: &str) -> impl Iterator<Item = &str> {
    let links = text.split("](").skip(1);
    let links = links.filter_map(|rest| rest.split(')').next());
    links.filter(|link| !link.starts_with("http"))
}

#[test]
fn links_in_documents_lead_somewhere() {
    let documents = all_that_end_with(".md", 30);
    let mut broken = Vec::new();
    for document in &documents {
        let file = root().join(&document.name);
        for link in links(&document.text) {
            let (path, part) = link.split_once('#').unwrap_or((link, ""));
            let target = match path {
                "" => file.clone(),
                path => file.with_file_name(path),
            };
            let text = std::fs::read_to_string(target).unwrap_or_default();
            let mut headings = text.lines().filter(|line| line.starts_with('#'));
            if text.is_empty() || !part.is_empty() && !headings.any(|h| anchor(h) == part) {
                broken.push(format!("{}: {link} leads nowhere", document.name));
            }
        }
    }
    assert_none(broken);
}

#[test]
fn headings_have_the_names_that_links_use() {
    assert_eq!(anchor("## Shared volumes (W)"), "shared-volumes-w");
    assert_eq!(
        anchor("### A node's disks, `in use`"),
        "a-nodes-disks-in-use"
    );
    let text = "[a](b.md#c), [d](https://e), [f](#g)";
    assert_eq!(links(text).collect::<Vec<_>>(), ["b.md#c", "#g"]);
}

#[test]
fn comments_and_strings_are_not_code() {
    let code = |line| without_strings(line);
    assert_eq!(code("let a = b; // todo"), "let a = b; ");
    assert_eq!(code(r#"say("no // comment", x)"#), "say(, x)");
    assert_eq!(code(r#"say("a \" b", x) // c"#), "say(, x) ");
    assert_eq!(code(r#"'"' => x, // c"#), "' => x, ");
}
