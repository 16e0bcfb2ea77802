//! The examples at the end of the most used commands' `--help`.

/// A command, and its examples: a purpose, and the arguments after the command.
type Examples = (&'static str, &'static [(&'static str, &'static str)]);

#[rustfmt::skip]
const ALL: [Examples; 22] = [
    ("status", &[
        ("Show the health, and what to do about each condition", ""),
        ("Print it for a script", "-o json"),
    ]),
    ("events", &[
        ("Show the last two hours", "--since 2h"),
        ("Show the history of a claim's volume", "--volume shop/data"),
        ("Follow the faults of a node", "--node node-3 --kind fault --follow"),
    ]),
    ("node drain", &[
        ("Move all replicas off a node, and wait for the last", "node-3 --wait"),
    ]),
    ("disk list", &[
        ("List all disks with their space", ""),
        ("List the disks that have a label", "-l media=ssd"),
    ]),
    ("disk add", &[
        ("Format and add a blank device", "/dev/nvme1n1 --node node-1 --format --label media=ssd"),
    ]),
    ("pool create", &[
        ("Keep three replicas on any disks", "default"),
        ("Keep two replicas on SSDs", "fast --replicas 2 --selector media=ssd"),
    ]),
    ("volume create", &[
        ("Create a volume in the only pool", "db --size 10GiB"),
        ("Choose the pool and the replica count", "logs --size 1TiB --pool fast --replicas 2"),
    ]),
    ("volume list", &[
        ("List the volumes of a pool", "--pool fast"),
        ("Select by label, for a script", "-l team=shop -o json"),
    ]),
    ("volume show", &[
        ("Show a volume", "db"),
        ("Show the volume of a claim", "shop/data"),
    ]),
    ("volume explain", &[
        ("Find out why a claim's pod does not start", "shop/data"),
    ]),
    ("volume resize", &[
        ("Expand a volume. For a claim, raise its request in Kubernetes instead", "db 20GiB"),
    ]),
    ("volume set", &[
        ("Change the replica count", "db --replicas 3"),
        ("Limit writes", "db --write-iops 5000 --write-bandwidth 100MiB/s"),
        ("Remove a limit", "db --write-iops none"),
    ]),
    ("volume clone", &[
        ("Clone a volume as it is now", "db db-test"),
        ("Make the clone larger, and move it to another pool", "db db-big --size 50GiB --pool fast"),
    ]),
    ("volume delete", &[
        ("Delete a volume without a prompt", "db-test --yes"),
    ]),
    ("snapshot create", &[
        ("Snapshot a volume", "db --name before-upgrade"),
        ("Snapshot two volumes at one instant", "db wal --name monday"),
    ]),
    ("snapshot list", &[
        ("List the snapshots of a volume", "db"),
    ]),
    ("snapshot revert", &[
        ("Discard what was written to a detached volume since a snapshot", "db before-upgrade"),
    ]),
    ("backup create", &[
        ("Back up a volume, encrypted", "--volume db --to s3://backups/prod --key-file backup.key"),
        ("Back up a snapshot to a directory", "--snapshot before-upgrade --to file:///mnt/backups"),
    ]),
    ("backup list", &[
        ("List the backups in a repository", "--from s3://backups/prod --key-file backup.key"),
    ]),
    ("backup restore", &[
        ("Restore the latest backup as a new volume", "--latest db --volume db-2 --from file:///mnt/backups"),
        ("Write it to an image, without a cluster", "--latest db --file db.img --from file:///mnt/backups"),
    ]),
    ("schedule create", &[
        ("Keep 24 hourly snapshots", "hourly --volume db --cron '0 * * * *' --keep 24"),
        ("Back up labelled volumes every day", "daily --labels app=db --cron @daily --keep 7 --backup-to s3://backups"),
    ]),
    ("scrub start", &[
        ("Verify and repair the replicas of a volume", "db"),
        ("Scrub every volume", "--all"),
    ]),
];

/// The help's last section for a command such as `volume create`.
pub fn of(command: &str) -> Option<String> {
    let (_, examples) = ALL.iter().find(|(name, _)| *name == command)?;
    let examples = examples.iter().map(|(purpose, arguments)| {
        let line = format!("\n  # {purpose}\n  ashlar {command} {arguments}");
        line.trim_end().to_owned()
    });
    Some(format!("Examples:{}", examples.collect::<String>()))
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;
    use crate::args::grammar;

    /// Splits like a shell that knows only single quotes.
    fn words(line: &str) -> Vec<&str> {
        let parts = line.split('\'').zip([false, true].into_iter().cycle());
        let words = parts.flat_map(|(part, is_quoted)| match is_quoted {
            true => vec![part],
            false => part.split_whitespace().collect(),
        });
        words.collect()
    }

    #[test]
    fn every_example_in_the_help_parses() {
        for (command, examples) in ALL {
            let help = grammar().try_get_matches_from(words(&format!("ashlar {command} --help")));
            let help = help.unwrap_err().to_string();
            let (_, section) = help.split_once("Examples:").unwrap();
            let lines = section.lines().filter(|line| line.starts_with("  ashlar "));
            assert_eq!(lines.clone().count(), examples.len(), "{help}");
            for line in lines {
                if let Err(error) = grammar().try_get_matches_from(words(line)) {
                    panic!("{line}: {error}");
                }
            }
        }
    }
}
