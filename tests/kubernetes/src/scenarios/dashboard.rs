//! `kubectl ashlar dashboard` runs actions under the name of kubectl's user, and ends with the plugin.

use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};

use serde_json::{Value, json};

use crate::cluster::{Cluster, Node};
use crate::kubectl::{list, text};
use crate::process::{self, Background, wait_until};
use crate::release::{Release, install_prerequisites};
use crate::s3;

/// The plugin, and the first URL that it printed.
pub struct Dashboard<'a> {
    cluster: &'a Cluster,
    plugin: Background,
    origin: String,
    token: String,
}

impl<'a> Dashboard<'a> {
    pub fn open(cluster: &'a Cluster, options: &str) -> Self {
        let mut command = cluster.plugin_command(&format!("dashboard {options}"));
        let mut plugin = Background(command.stdout(Stdio::piped()).spawn().unwrap());
        let url = BufReader::new(plugin.0.stdout.as_mut().unwrap())
            .lines()
            .next()
            .unwrap()
            .unwrap();
        let (origin, token) = url.split_once("/#token=").unwrap();
        Self {
            cluster,
            plugin,
            origin: origin.to_owned(),
            token: token.to_owned(),
        }
    }

    pub fn request(&self, path: &str, body: Option<Value>) -> Value {
        let mut curl = self.cluster.tool("curl");
        curl.args([
            "--noproxy",
            "*",
            "--max-time",
            "60",
            "--oauth2-bearer",
            &self.token,
        ]);
        curl.args(
            body.iter()
                .flat_map(|body| ["--json".to_owned(), body.to_string()]),
        );
        let response = process::run(curl.arg(format!("{}/{path}", self.origin)));
        response
            .parse()
            .unwrap_or_else(|_| json!({ "error": response }))
    }

    /// Submits a form as the page does.
    fn submit(&self, action: &str, values: &Value) -> Value {
        let fields = values.as_object().unwrap().iter();
        let query: Vec<_> = fields
            .map(|(key, value)| format!("{key}={}", text(value)))
            .collect();
        let plan = self.request(&format!("actions/plan/{action}?{}", query.join("&")), None);
        let order = json!({
            "action": action,
            "values": values,
            "command": text(&plan["command"]),
            "confirm": text(&plan["destroys"]["name"]),
        });
        self.request("actions/tasks", Some(order))
    }

    fn act(&self, action: &str, values: &Value) {
        let started = self.submit(action, values);
        assert!(started["error"].is_null(), "{action}: {started}");
        let task = wait_until(action, || {
            Some(self.request("actions/tasks", None)["tasks"][0].take())
                .filter(|task| task["state"] != "running")
        });
        assert_eq!(task["state"], "done", "{task}");
    }
}

impl Drop for Dashboard<'_> {
    fn drop(&mut self) {
        // SIGKILL would leave its port-forward running.
        let _ = Command::new("kill")
            .arg(self.plugin.0.id().to_string())
            .status();
        let _ = self.plugin.0.wait();
    }
}

pub fn run(release: &Release<'_>) {
    let cluster = release.cluster;
    let _server = s3::serve(cluster);
    install_prerequisites(cluster);
    s3::create_secret(release);
    release.upgrade(&s3::SETTINGS);
    let import = "seq 100000 | bzip2 | kubectl ashlar volume import shown - --size 8MiB &&
                  seq 100000 | xz | kubectl ashlar volume import twin - --size 8MiB";
    process::run(cluster.tool("sh").args(["-c", import]));

    let snapshot = json!({ "volume": "shown", "name": "clicked" });
    let refused = Dashboard::open(cluster, "").submit("snapshot", &snapshot);
    assert!(refused["error"].is_string(), "{refused}");
    assert!(!cluster.plugin("snapshot list").contains("clicked"));
    let dashboard = Dashboard::open(cluster, "--allow-actions");
    dashboard.act("snapshot", &snapshot);
    dashboard.act("backup", &json!({ "volume": "shown" }));
    dashboard.act(
        "revert",
        &json!({ "volume": "shown", "snapshot": "clicked" }),
    );
    dashboard.act("support-bundle", &json!({}));
    drop(dashboard);

    let events = release.query("events --kind=request --volume=shown");
    let user = cluster
        .kubectl()
        .run("auth whoami --output=jsonpath={.status.userInfo.username}");
    assert!(
        list(&events).len() > 2 && list(&events).iter().all(|event| event["user"] == user),
        "{events}"
    );
    for pod in [release.pods("backup"), release.pods("metadata")].concat() {
        wait_until("the end of the dashboard in its pod", || {
            cluster
                .on(Node::of(&pod), "pgrep -f 'dashboard --until-[e]of' || true")
                .is_empty()
                .then_some(())
        });
    }
    let expected = process::run(
        cluster
            .tool("sh")
            .args(["-c", "seq 100000 | cat - /dev/zero | head -c 8M | md5sum"]),
    );
    for volume in ["shown", "twin"] {
        cluster.plugin(&format!("volume export {volume} /tmp/{volume}"));
        assert_eq!(
            release
                .system
                .exec("deploy/ashlar-backup", &format!("md5sum </tmp/{volume}")),
            expected
        );
        cluster.plugin(&format!("volume delete {volume} --yes"));
    }
}
