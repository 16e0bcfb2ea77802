//! Upstream's External.Storage suite. `docs/development/kubernetes.md` explains every case that is
//! excluded here or that the suite skips.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::cluster::{Cluster, Node, SOURCE};
use crate::kubectl::{list, text};
use crate::release::{Release, install_prerequisites};

const EXCLUDED: &str = "Windows|ntfs|ext3|Inline-volume|Pre-provisioned PV|CSI Ephemeral\
    |different SELinux context|immediate binding.*AllowedTopologies\
    |VolumeGroupSnapshotClass should .*multiple default|any volume data source";
/// Cases that need topology or immediate binding.
const IMMEDIATE: &str = r"\] topology |-performance|volume-modify-stress";
/// Cases that stop a kubelet or fill a worker.
const EXCLUSIVE: &str = r"\[Disruptive\]|\[Serial\]|in parallel";

/// One run of ginkgo. It takes the cases that match its pattern and that of no later phase.
struct Phase {
    name: &'static str,
    pattern: &'static str,
    driver: &'static str,
    processes: u32,
}

const PHASES: [Phase; 3] = [
    Phase {
        name: "parallel",
        pattern: "",
        driver: "driver.yaml",
        processes: 10,
    },
    Phase {
        name: "exclusive",
        pattern: EXCLUSIVE,
        driver: "driver.yaml",
        processes: 1,
    },
    Phase {
        name: "immediate",
        pattern: IMMEDIATE,
        driver: "driver-immediate.yaml",
        processes: 4,
    },
];

pub fn run(cluster: &Cluster, focus: &str, skip: Option<&str>) {
    install_prerequisites(cluster);
    let settings = [
        "snapshots.enabled=true",
        "snapshots.groups.enabled=true",
        // One case attaches as many volumes as a node allows.
        "csi.maxVolumesPerNode=24",
    ];
    // No disks on the workers, whose CPU limits the suite.
    let release = Release::install(cluster, &[1, 2, 3].map(Node), &settings);
    let objects = include_str!("../conformance/objects.yaml");
    cluster.kubectl().apply(objects);

    let mut tally = Tally::default();
    for (index, phase) in PHASES.iter().enumerate() {
        let later = PHASES[index + 1..].iter().map(|phase| phase.pattern);
        let skip: Vec<_> = later.chain([EXCLUDED]).chain(skip).collect();
        tally.add(&phase.run(cluster, focus, &skip.join("|")));
    }
    print!("{tally}");
    assert!(tally.failed.is_empty(), "cases failed");
    assert!(tally.passed > 0, "no case matches {focus:?}");
    release.wait_healthy();
}

impl Phase {
    /// Returns ginkgo's report.
    fn run(&self, cluster: &Cluster, focus: &str, skip: &str) -> Value {
        let Self { name, pattern, .. } = self;
        // Beside the cluster's directory, which is deleted after a success.
        let log = cluster.path(&format!("../conformance-{name}.log"));
        let report = log.with_extension("json");
        println!("Running the {name} cases: {}", log.display());
        std::fs::write(&report, "").unwrap();
        let log = std::fs::File::create(log).unwrap();
        let driver = format!("{SOURCE}/conformance/{}", self.driver);
        let mut ginkgo = cluster.tool("ginkgo");
        ginkgo
            .args(["-v", "--no-color", "--silence-skips", "--timeout=3h"])
            .arg(format!("--procs={}", self.processes))
            .arg(format!(
                "--focus=External Storage.*(({focus}).*({pattern})|({pattern}).*({focus}))"
            ))
            .arg(format!("--skip={skip}"))
            .arg(format!("--json-report=conformance-{name}.json"))
            .arg(format!("--output-dir={}", cluster.path("..").display()))
            .arg(cluster.prepared("bin/conformance.test"))
            .args(["--", "--provider=skeleton", "--disable-log-dump"])
            .arg(format!("--storage.testdriver={driver}"))
            .arg("--kubectl-path")
            .arg(cluster.prepared("bin/kubectl"))
            .env("KUBE_SSH_KEY_PATH", cluster.path("ssh.key"))
            .env("KUBE_SSH_USER", "root")
            .stdout(log.try_clone().unwrap())
            .stderr(log);
        let status = ginkgo.status().unwrap();
        serde_json::from_slice(&std::fs::read(report).unwrap())
            .unwrap_or_else(|error| panic!("ginkgo left no report ({status}): {error}"))
    }
}

#[derive(Default)]
struct Tally {
    passed: usize,
    failed: Vec<String>,
    /// Cases that the suite skipped, counted by reason.
    skipped: BTreeMap<String, usize>,
}

impl Tally {
    fn add(&mut self, report: &Value) {
        let suite = &report[0];
        let aborts = list(&suite["SpecialSuiteFailureReasons"]).iter();
        self.failed.extend(aborts.map(|why| text(why).to_owned()));
        for case in list(&suite["SpecReports"]) {
            let message = text(&case["Failure"]["Message"]);
            match text(&case["State"]) {
                "passed" => self.passed += usize::from(case["LeafNodeType"] == "It"),
                // Filtered out.
                "skipped" if message.is_empty() => {}
                "skipped" => *self.skipped.entry(message.to_owned()).or_default() += 1,
                _ => {
                    let containers = list(&case["ContainerHierarchyTexts"]).iter();
                    let name: Vec<_> = containers
                        .chain([&case["LeafNodeText"]])
                        .map(text)
                        .collect();
                    self.failed.push(format!("{}: {message}", name.join(" ")));
                }
            }
        }
    }
}

impl std::fmt::Display for Tally {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        for (reason, count) in &self.skipped {
            writeln!(f, "  {count} skipped by the suite: {reason}")?;
        }
        for case in &self.failed {
            writeln!(f, "FAILED: {case}")?;
        }
        let (passed, failed) = (self.passed, self.failed.len());
        let skipped: usize = self.skipped.values().sum();
        writeln!(f, "{passed} passed, {failed} failed, {skipped} skipped")
    }
}
