//! The commands of `docs/install/standalone.md`, on three machines that are namespaces.
#![expect(clippy::unwrap_used, reason = "tests")]

use std::process::Command;

use ashlar_tests::e2e::{binary, have, run, skipped};

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
pub(super) const NAMESPACES: [&str; 5] =
    ["--net", "--mount", "--pid", "--mount-proc", "--kill-child"];

const CHECK_VOLUME: &str = r#"
for name in a b c; do on $name <<<'retry ashlar-nbd-client list'; done
on a <<'END'
uri='nbd+unix:///data?socket=/run/ashlar/data.sock'
retry test -S /run/ashlar/data.sock
qemu-io -f raw -c 'write -P 7 0 1M' -c flush "$uri"
END
ashlar volume export data data.img
qemu-io -f raw -c 'read -P 7 0 1M' data.img
"#;

const CHECK_BACKUP: &str = r#"
on b <<<'install -d -o ashlar-backup /var/lib/backups'
ashlar schedule create s --cron '* * * * *' --volume data --keep 1 --backup-to file:///var/lib/backups
until ashlar -o json schedule show s | grep -E '"outcome": "(done|failed)"'; do sleep 2; done
on b <<'END'
ashlar backup restore --from file:///var/lib/backups --key-file /etc/ashlar/backup/key --latest data --file /run/data.img
qemu-io -f raw -c 'read -P 7 0 1M' /run/data.img
END
"#;

/// The unit's user cannot write beside its directory.
const CHECK_LOST_MEMBER: &str = r#"
for step in 'find /var/lib/ashlar/metadata -mindepth 1 -delete' true; do
    on c <<END
member=\$(ss -Hltnp 'sport = :7101' | grep -oP 'pid=\K[0-9]+')
kill -KILL \$member
while ss -Hltn 'sport = :7101' | grep -q .; do sleep 0.2; done
$step
systemctl enable --now ashlar-metadata
END
    until status=$(ashlar -o json cluster status) && grep -q '"id": 103,' <<<"$status" &&
        ! grep -qE '"id": (3|203),|"voter": false|"release": ""' <<<"$status"; do sleep 1; done
done
"#;

/// The shell code that runs a block where its first line says.
fn place(block: &str) -> String {
    let on = |name: &str, commands: &str| format!("on {name} <<'END'\n{commands}END\n");
    let (first, commands) = block.split_once('\n').unwrap();
    match first
        .strip_prefix("# On ")
        .expect("a block names its place")
    {
        "the workstation" => commands.to_owned(),
        "each machine" => {
            let own = |name, id| format!("name={name} id={id} ip=10.0.0.{id}");
            let each = |(name, id)| on(name, &commands.replace(&own("a", 1), &own(name, id)));
            [("a", 1), ("b", 2), ("c", 3)].map(each).concat()
        }
        name => on(name, commands),
    }
}

/// Runs the page's blocks, except those under headings that end with `omitted`, and then `checks`.
fn follow_page(omitted: &str, checks: &[&str]) {
    if !have(&["unshare", "nsenter", "ip", "qemu-io"]) {
        return;
    }
    if !run("unshare", &[&NAMESPACES[..], &["true"]].concat())
        .status
        .success()
    {
        return skipped("needs root, for namespaces");
    }
    let page = std::fs::read_to_string(format!("{ROOT}/docs/install/standalone.md")).unwrap();
    let mut script = ". \"$1/tests/standalone/machines.sh\"\ncreate_machines \"$@\"\n".to_owned();
    for section in page.split("\n## ") {
        if !section.lines().next().unwrap().ends_with(omitted) {
            let blocks = section.split("```sh\n").skip(1);
            script.extend(blocks.map(|rest| place(rest.split_once("```").unwrap().0)));
        }
    }
    script.push_str(&checks.concat());
    let work = tempfile::tempdir().unwrap();
    let output = Command::new("timeout")
        .args(["--foreground", "--signal=KILL", "240", "unshare"])
        .args(NAMESPACES)
        .args(["bash", "-euc", &script, "standalone.md", ROOT])
        .arg(binary("ashlar").with_file_name(""))
        .arg(work.path())
        .env_clear()
        .env("PATH", "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin")
        .output()
        .unwrap();
    let log = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{log}\n{}", output.status);
}

#[test]
fn the_units_serve_a_volume_and_encrypt_its_backup() {
    if have(&["systemd-sysusers", "setpriv"]) {
        follow_page(
            "without systemd",
            &[CHECK_VOLUME, CHECK_BACKUP, CHECK_LOST_MEMBER],
        );
    }
}

#[test]
fn the_plain_commands_serve_a_volume() {
    follow_page("with systemd", &[CHECK_VOLUME]);
}
