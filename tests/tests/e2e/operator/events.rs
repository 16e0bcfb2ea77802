//! The queue of Kubernetes Events, against a real API server.

use std::time::Duration;

use ashlar_kube::events::{EventQueue, EventType, node_reference};
use ashlar_kube::{Account, Client};
use ashlar_tests::e2e::{Kubernetes, wait_until};

#[test]
fn events_outlast_an_outage_and_a_refused_one_delays_no_other() {
    if !Kubernetes::is_installed() {
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    let api = Kubernetes::start(directory.path(), "operator.drainGuard=true");
    api.install(&["operator-rbac"]);
    let arguments = api.arguments_as("ashlar-operator", None);
    let value = |index: usize| arguments[index].split_once('=').unwrap().1;
    let account = Account {
        url: value(0).to_owned(),
        directory: value(1).into(),
    };
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let queue = runtime.block_on(async {
        let client = Client::open(&account).await.unwrap();
        EventQueue::start(&client, "ashlar.io/test", "Test")
    });
    let send = |reason: &str| {
        let node = node_reference("node-1");
        queue.send(node, EventType::Normal, reason, "A note".to_owned());
    };
    let written = || {
        let mut events = api.all("default/events");
        events.retain(|event| event["reportingComponent"] == "ashlar.io/test");
        events.sort_by_key(|event| event["eventTime"].to_string());
        let mut reasons = Vec::from_iter(events.iter().map(|event| event["reason"].clone()));
        reasons.dedup();
        reasons
    };
    // Shorter than the time for which an Event is retried.
    let limit = Duration::from_secs(100);
    // The role takes effect after a delay.
    wait_until("a first Event", limit, || {
        send("Before");
        (!written().is_empty()).then_some(())
    });

    api.set_away(true);
    send("First");
    // The API server refuses an Event without a reason.
    send("");
    send("Second");
    std::thread::sleep(Duration::from_secs(3));
    api.set_away(false);
    send("After");
    let reasons = wait_until("the last Event", limit, || {
        Some(written()).filter(|reasons| reasons.iter().any(|reason| reason == "After"))
    });
    assert_eq!(reasons, ["Before", "First", "Second", "After"]);
}
