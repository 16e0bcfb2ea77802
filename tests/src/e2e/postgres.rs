//! PostgreSQL in user-mode Linux nodes: scripts that make it, start it, fill a ledger and check what is there.
//!
//! The ledger's rows are numbered without a hole. What was reported as committed is written to the node's share, outside of
//! any volume, so that it outlives the node.

use std::path::Path;

use super::have;
use super::uml::{HOST_ADDRESS, PROGRAMS};

const PG: &str = "/usr/lib/postgresql/15/bin";
const AS: &str = "as() { setpriv --reuid=postgres --regid=postgres --clear-groups env HOME=/tmp PATH=$PATH \"$@\"; }\n";

/// Makes a database with its data on /dev/nbd0 and its log on /dev/nbd1.
pub const MAKE_ON_TWO: &str = "mkdir -p /wal\nfor i in 0 1; do mkfs.ext4 -q -E nodiscard /dev/nbd$i; done\n\
    mount /dev/nbd0 /pg\nmount /dev/nbd1 /wal\nchown postgres /pg /wal\n\
    as PG/initdb -D /pg/data -X /wal/log -A trust >/dev/null\n";

/// Mounts what is left of such a database.
pub const MOUNT_TWO: &str =
    "mkdir -p /wal\nmount /dev/nbd0 /pg\nmount /dev/nbd1 /wal\nrm -f /pg/data/postmaster.pid\n";

/// Starts the database in /pg/data. Crash recovery can take minutes on a busy machine.
pub const START: &str = "as PG/pg_ctl -D /pg/data -w -t 180 -l /pg/log -o '-c unix_socket_directories=/run/postgresql \
    -c listen_addresses= -c shared_buffers=64MB' start || { tail -n 30 /pg/log; exit 1; }\n";

/// Adds to the ledger, up to ten rows a second, with pgbench beside it. pgbench keeps its history: each of its transactions must be there as a whole, or
/// not at all. One psql does it all: to start a program takes seconds in a busy node. So does pgbench's first commit, which the ledger waits for: who
/// sees a row knows that pgbench is at work.
pub const COMMITS: &str = "as PG/pgbench -h /run/postgresql -n -c 4 -j 1 -R 40 -T 600 bench >/dev/null &\n\
    seq 100000 | sed 's/.*/insert into ledger values (&);\\n\\\\echo &\\ndo $$ begin perform pg_sleep(0.1); end $$;/' \
    | as PG/psql -h /run/postgresql -q -v ON_ERROR_STOP=1 \
    -c 'do $$ begin while not exists (select from pgbench_history) loop perform pg_sleep(0.1); end loop; end $$' \
    -f - bench >>/share/committed\n";

/// Prints what [`check`] reads.
pub const CHECK: &str = "echo highest $(as PG/psql -h /run/postgresql -Atc 'select count(*), max(n) from ledger' bench)\n\
    echo balance $(as PG/psql -h /run/postgresql -Atc 'select count(*), sum(delta), (select sum(abalance) from pgbench_accounts), \
    (select sum(tbalance) from pgbench_tellers), (select sum(bbalance) from pgbench_branches) from pgbench_history' bench)\n\
    as PG/pg_amcheck -h /run/postgresql --install-missing --heapallindexed bench || echo AMCHECK_FAILED\n";

/// Whether this machine has what such a test needs; else it says so.
pub fn is_there() -> bool {
    let mut programs = PROGRAMS.to_vec();
    let (initdb, pgbench) = (format!("{PG}/initdb"), format!("{PG}/pgbench"));
    programs.extend(["/usr/sbin/nbd-client", "mkfs.ext4", &initdb, &pgbench]);
    have(&programs)
}

/// A script of these parts, in which `as` runs a program as the database's user and `PG/` is where its programs are.
pub fn script(parts: &[&str]) -> String {
    let text = parts.concat();
    format!("{AS}{text}").replace("PG/", &format!("{PG}/"))
}

/// Attaches exports, by name and port, as /dev/nbd0 and so on with the stock tool; from here on an error ends the script.
pub fn attach(exports: &[(&str, u16)]) -> String {
    let mut script = "set -e\n\
        insmod $(find /lib/modules/$(uname -r)/ -name nbd.ko) max_part=0 2>/dev/null || modprobe nbd max_part=0\n\
        mkdir -p /pg /run/postgresql\nchown postgres /run/postgresql\n"
        .to_owned();
    for (device, (name, port)) in exports.iter().enumerate() {
        script.push_str(&format!(
            "/usr/sbin/nbd-client -N {name} {HOST_ADDRESS} {port} /dev/nbd{device} -b 4096 -connections 2 -persist -timeout 30\n"
        ));
    }
    script
}

/// Makes the tables of pgbench, of this scale, and the ledger.
pub fn fill(scale: u32) -> String {
    format!(
        "as PG/createdb -h /run/postgresql bench\n\
         as PG/pgbench -h /run/postgresql -i -s {scale} -q bench\n\
         as PG/psql -h /run/postgresql -q bench -c 'create table ledger (n bigint primary key)'\n"
    )
}

/// What a node with this share has reported as committed.
pub fn committed(share: &Path) -> u64 {
    let text = std::fs::read_to_string(share.join("committed")).unwrap_or_default();
    // Its last line may be under way.
    let (whole, _) = text.rsplit_once('\n').unwrap_or_default();
    let last = whole.lines().next_back();
    last.map_or(0, |line| line.parse().expect("a number"))
}

/// The highest number in the ledger, from the output of [`CHECK`].
///
/// # Panics
/// If there is a hole, pgbench's transactions are none or do not add up, or an index or table is damaged.
pub fn check(output: &str) -> u64 {
    let line = |name: &str| output.lines().find_map(|l| l.trim().strip_prefix(name));
    let highest = line("highest ").and_then(|l| l.split_once('|'));
    let (count, max) = highest.unwrap_or_else(|| panic!("{output}"));
    assert_eq!(count, max, "no hole in the ledger: {output}");
    let balance: Vec<&str> = line("balance ").unwrap_or_default().split('|').collect();
    let [transactions, moved, accounts, tellers, branches] = balance[..] else {
        panic!("no balance: {output}");
    };
    // The figures come first: a summary keeps only the first lines.
    assert!(
        transactions != "0" && [accounts, tellers, branches] == [moved; 3],
        "{transactions} transactions of pgbench moved {moved:?}; accounts have {accounts}, tellers {tellers}, branches {branches}\n{output}"
    );
    println!("{transactions} transactions of pgbench are there, each as a whole");
    assert!(!output.contains("AMCHECK_FAILED"), "{output}");
    max.trim().parse().unwrap_or_else(|_| panic!("{output}"))
}
