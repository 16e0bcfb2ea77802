//! The next step of one move, as a function of its record and a view. It performs no I/O.
//!
//! Invariants:
//! - The claim is fenced and without users from before the final pass until the commit (Z2, Z3).
//! - Both volumes are held before either loses its claim (Z4).
//! - The claim's name is free only while the winner waits for it (Z5).

use ashlar_proto::unstable::claims::KEPT_ANNOTATION;
use serde_json::{Map, Value, json};

use super::json::{
    annotation, capacity, class, has_ended, is_deleted, list, name, namespace, phase, request,
    text, uid,
};
use super::mover::{self, State};
use super::record::{FINALIZER, HELD, Outcome, PREVIOUS, RECORD, Record, Settings, Target};
use super::view::View;

/// On a claim that this command created, until it has its field managers back.
const RECREATED: &str = "ashlar.io/move-recreated";
/// Annotations that describe a claim's binding to one volume.
const BINDING_PREFIXES: [&str; 3] = [
    "pv.kubernetes.io/",
    "volume.kubernetes.io/",
    "volume.beta.kubernetes.io/storage-provisioner",
];

/// Patches and deletions succeed only if the object is still as the view has it.
#[derive(Debug)]
pub enum Step<'a> {
    Create(Value),
    Patch(&'a Value, Value),
    Delete(&'a Value),
    /// Deletes the claim, which its finalizer keeps.
    Fence(&'a Value),
    /// Deletes a mover without waiting for its node, which may be dead.
    Kill(&'a Value),
    /// Starts the final pass in a mover. It may be repeated.
    Finalize(&'a Value),
    /// With what it waits for.
    Wait(String),
    /// It needs a person.
    Stuck(String),
}

/// What a move depends on besides its own objects.
#[derive(Clone, Copy)]
pub struct Rules<'a> {
    pub image: &'a str,
    /// The name of Ashlar's CSI driver.
    pub driver: &'a str,
    pub may_start_mover: bool,
    /// No other move of the command is unprepared, so the workload is down only once.
    pub may_fence: bool,
    pub restarts: bool,
    /// An uncommitted copy is to be given up.
    pub cancels: bool,
}

pub struct Move<'a> {
    pub view: &'a View,
    /// The PersistentVolume with the record.
    pub old: &'a Value,
    pub record: Record,
}

impl<'a> Move<'a> {
    /// The claim that the move began with, while it exists.
    fn original(&self) -> Option<&'a Value> {
        let claim = self.view.claim(&self.record.key());
        claim.filter(|claim| uid(claim) == uid(&self.record.claim))
    }

    pub fn mover(&self) -> Option<&'a Value> {
        self.view.pod(&self.record.temporary()?)
    }

    fn temporary_claim(&self) -> Option<&'a Value> {
        self.view.claim(&self.record.temporary()?)
    }

    /// Whether it has a first pass to complete while the workload runs.
    pub fn is_copying(&self) -> bool {
        let modes = list(&self.record.claim["spec"]["accessModes"]);
        let is_kept_out = modes.contains(&json!("ReadWriteOncePod"))
            && !self.view.users(&self.record.claim).is_empty();
        self.record.outcome.is_none()
            && self.record.temporary().is_some()
            && !is_kept_out
            && !self.has_copied()
    }

    /// Whether the mover has completed its first pass.
    fn has_copied(&self) -> bool {
        let state = self.mover().map(mover::state);
        matches!(state, Some(State::Ready | State::Equal(_)))
    }

    /// Whether it has steps to take before its claim can be fenced.
    pub fn is_unprepared(&self) -> bool {
        let is_guarded =
            |claim: &Value| list(&claim["metadata"]["finalizers"]).contains(&json!(FINALIZER));
        let is_unguarded = self.record.outcome.is_none() && !self.original().is_none_or(is_guarded);
        is_unguarded || self.is_copying()
    }

    pub fn next(&self, rules: Rules<'_>) -> Step<'a> {
        match &self.record.outcome {
            None => self.prepare(rules),
            Some(outcome) => self.swap(outcome, rules),
        }
    }

    fn commit(&self, outcome: Outcome) -> Step<'a> {
        let mut claim = self.original().unwrap_or(&self.record.claim).clone();
        // A StatefulSet that scales down may have made the pod an owner, so that both are deleted.
        if let Some(owners) = claim["metadata"]["ownerReferences"].as_array_mut() {
            owners.retain(|owner| owner["kind"] != "Pod");
        }
        let record = Record {
            claim,
            target: self.record.target.clone(),
            outcome: Some(outcome),
            is_accepted: self.has_copied(),
        };
        Step::Patch(self.old, record.patch())
    }

    fn give_up(&self, why: &str) -> Step<'a> {
        self.commit(Outcome::Old(why.to_owned()))
    }

    fn prepare(&self, rules: Rules<'_>) -> Step<'a> {
        // First, because a refusal decides what happens to the new volume.
        if let Some(State::Failed(why)) = self.mover().map(mover::state) {
            return self.give_up(&why);
        }
        if rules.cancels {
            return self.give_up("the move was cancelled");
        }
        let Some(claim) = self.original() else {
            return self.give_up("the claim was deleted meanwhile");
        };
        let mut finalizers = list(&claim["metadata"]["finalizers"]).to_vec();
        if !finalizers.contains(&json!(FINALIZER)) {
            if is_deleted(claim) {
                return self.give_up("the claim was deleted meanwhile");
            }
            finalizers.push(json!(FINALIZER));
            return Step::Patch(claim, json!({ "metadata": { "finalizers": finalizers } }));
        }
        let (temporary, class, size_bytes, node) = match &self.record.target {
            Target::Copy {
                name,
                class,
                size_bytes,
                node,
            } => (name, class, *size_bytes, node.as_deref()),
            Target::Kept(kept) => {
                let step = self.stop_users(claim, rules);
                return step.unwrap_or_else(|| self.commit_to(claim, self.view.volume(kept)));
            }
        };
        let Some(new) = self.temporary_claim() else {
            return Step::Create(mover::claim(claim, temporary, class, size_bytes));
        };
        let Some(pod) = self.mover() else {
            return match (is_deleted(claim) || is_deleted(new), rules.may_start_mover) {
                // No pod starts with a claim that is being deleted.
                (true, _) => self.give_up("the mover was lost; run the command again"),
                (false, false) => Step::Wait("waits for other copies".to_owned()),
                (false, true) => {
                    let mut pod = mover::pod(claim, temporary, rules.image);
                    let user = self.view.users(claim).first().copied();
                    mover::place(&mut pod, self.old, user, node);
                    Step::Create(pod)
                }
            };
        };
        match mover::state(pod) {
            State::Failed(why) => self.give_up(&why),
            State::Equal(_) if is_deleted(claim) => self.commit_to(claim, self.view.volume_of(new)),
            State::Lost | State::Equal(_) => remove(pod),
            State::Starting(_) if is_deleted(claim) => {
                self.give_up("the claim was deleted before the mover started")
            }
            State::Starting(_) if !self.is_copying() => self.await_users(claim),
            State::Starting(why) => Step::Wait(format!("pod {temporary} is starting. {why}")),
            State::FirstPass => Step::Wait(format!("pod {temporary} is copying")),
            State::Ready => self.stop_users(claim, rules).unwrap_or(Step::Finalize(pod)),
        }
    }

    fn commit_to(&self, claim: &Value, new: Option<&'a Value>) -> Step<'a> {
        match new.filter(|new| !is_deleted(new)) {
            None => self.give_up("the other volume was deleted meanwhile"),
            // Kubernetes would not bind it, and would provision an empty one.
            Some(new) if capacity(new) < request(claim) => {
                self.give_up("the claim has grown meanwhile; run the command again")
            }
            Some(new) if annotation(new, HELD).is_none() => {
                Step::Patch(new, Settings::of(new).hold())
            }
            Some(new) => self.commit(Outcome::New(name(new).to_owned())),
        }
    }

    fn await_users(&self, claim: &Value) -> Step<'a> {
        let users = self.view.users(claim).into_iter().map(name);
        let users = Vec::from_iter(users).join(", ");
        Step::Wait(format!("waits for these pods to stop: {users}"))
    }

    /// Fences the claim. `None` once nothing else can write to it.
    fn stop_users(&self, claim: &'a Value, rules: Rules<'_>) -> Option<Step<'a>> {
        let is_used = !self.view.users(claim).is_empty();
        if !is_deleted(claim) {
            return Some(match (rules.may_fence, is_used && !rules.restarts) {
                (false, _) => Step::Wait("copied, and waits for the other claims".to_owned()),
                (true, true) => self.await_users(claim),
                (true, false) => Step::Fence(claim),
            });
        }
        let is_removable = |pod: &&Value| {
            let owners = list(&pod["metadata"]["ownerReferences"]);
            let returns = owners.iter().any(|owner| owner["controller"] == true);
            // Kubelet does not mount a fenced claim, so a pod that came in between stays pending.
            let must_go = returns && (rules.restarts || phase(pod) == "Pending");
            !mover::is_mover(pod) && !is_deleted(pod) && (must_go || has_ended(pod))
        };
        let removable = self.view.holders(claim).into_iter().find(is_removable);
        (removable.map(Step::Delete)).or_else(|| is_used.then(|| self.await_users(claim)))
    }

    fn swap(&self, outcome: &Outcome, rules: Rules<'_>) -> Step<'a> {
        if let Some(pod) = self.mover() {
            return match pod["metadata"]["deletionGracePeriodSeconds"] == 0 {
                true => remove(pod),
                false => Step::Kill(pod),
            };
        }
        if let Some(claim) = self.temporary_claim() {
            let step = match (outcome, self.view.volume_of(claim)) {
                (Outcome::Old(why), Some(copy)) => {
                    discard(copy, claim, why, self.record.is_accepted, rules.driver)
                }
                _ => None,
            };
            return step.unwrap_or_else(|| remove(claim));
        }
        let winner = match outcome {
            Outcome::Old(_) => self.old,
            Outcome::New(new) => match self.view.volume(new) {
                Some(new) => new,
                None => return Step::Stuck(format!("PersistentVolume {new} was deleted")),
            },
        };
        let claim = self.view.claim(&self.record.key());
        let fenced = self.original().filter(|claim| is_deleted(claim));
        if let Some(step) = fenced.and_then(|claim| self.stop_users(claim, rules)) {
            return step;
        }
        let live = claim.filter(|claim| !is_deleted(claim));
        let bound = live.map_or("", |claim| text(&claim["spec"]["volumeName"]));
        if !["", name(winner)].contains(&bound) {
            let winner = name(winner);
            return Step::Stuck(format!(
                "the claim was recreated with the volume {bound}, and its data is in {winner}; \
                 stop its pods, delete the claim, and run the command again"
            ));
        }
        let reference = &winner["spec"]["claimRef"];
        let holder = text(&reference["uid"]);
        let is_offered = reference["name"] == name(&self.record.claim)
            && (holder.is_empty() || live.is_some_and(|claim| uid(claim) == holder));
        if !is_offered {
            return Step::Patch(winner, self.offer(winner));
        }
        if holder.is_empty() && phase(winner) != "Available" {
            return Step::Wait(format!("waits for {} to be available", name(winner)));
        }
        let Some(claim) = claim else {
            return Step::Create(self.recreated());
        };
        let mut finalizers = list(&claim["metadata"]["finalizers"]).to_vec();
        if finalizers.contains(&json!(FINALIZER)) {
            finalizers.retain(|finalizer| finalizer != FINALIZER);
            return Step::Patch(claim, json!({ "metadata": { "finalizers": finalizers } }));
        }
        if is_deleted(claim) {
            return Step::Wait(format!("waits for the finalizers {}", json!(finalizers)));
        }
        if phase(claim) != "Bound" || holder.is_empty() {
            return Step::Wait(format!("waits to be bound to {}", name(winner)));
        }
        self.restore_metadata(claim)
            .unwrap_or_else(|| self.finish(winner))
    }

    /// The merge patch that reserves a volume for the next claim of the name. With the claim's
    /// class, the scheduler sees the reservation too, and neither picks nor provisions another.
    fn offer(&self, winner: &Value) -> Value {
        let claim = &self.record.claim;
        let mut patch = Settings::of(winner).hold();
        patch["metadata"]["annotations"]["pv.kubernetes.io/bound-by-controller"] = Value::Null;
        patch["spec"]["storageClassName"] = json!(class(claim));
        patch["spec"]["claimRef"] = json!({
            "namespace": namespace(claim),
            "name": name(claim),
            "uid": null,
            "resourceVersion": null,
        });
        patch
    }

    /// The labels or annotations of the old claim that do not depend on its volume.
    fn lasting(&self, field: &str) -> Map<String, Value> {
        let entries = self.record.claim["metadata"][field].as_object();
        let mut entries = entries.cloned().unwrap_or_default();
        entries.retain(|key, _| !BINDING_PREFIXES.iter().any(|p| key.starts_with(p)));
        entries
    }

    fn recreated(&self) -> Value {
        let old = &self.record.claim;
        let mut claim = json!({
            "apiVersion": "v1",
            "kind": "PersistentVolumeClaim",
            "metadata": {
                "namespace": namespace(old),
                "name": name(old),
                "labels": self.lasting("labels"),
                "annotations": self.lasting("annotations"),
                "ownerReferences": old["metadata"]["ownerReferences"],
            },
            "spec": old["spec"],
        });
        claim["metadata"]["annotations"][RECREATED] = json!("true");
        claim["spec"]["volumeName"] = Value::Null;
        claim
    }

    /// Adds what another tool's claim lacks. Ours gets its managers back, or the next server-side
    /// apply would conflict with kubectl.
    fn restore_metadata(&self, claim: &'a Value) -> Option<Step<'a>> {
        if annotation(claim, RECREATED).is_some() {
            let managers = &self.record.claim["metadata"]["managedFields"];
            let metadata = json!({ "annotations": { RECREATED: null }, "managedFields": managers });
            return Some(Step::Patch(claim, json!({ "metadata": metadata })));
        }
        ["labels", "annotations"].into_iter().find_map(|field| {
            let mut missing = self.lasting(field);
            missing.retain(|key, _| claim["metadata"][field][key].is_null());
            let is_whole = missing.is_empty();
            (!is_whole).then(|| Step::Patch(claim, json!({ "metadata": { field: missing } })))
        })
    }

    /// Releases the winner, and then removes the record.
    fn finish(&self, winner: &'a Value) -> Step<'a> {
        let has_moved = name(winner) != name(self.old);
        if annotation(winner, HELD).is_none() && has_moved {
            let annotations =
                json!({ RECORD: null, PREVIOUS: null, KEPT_ANNOTATION: self.record.key() });
            return Step::Patch(
                self.old,
                json!({ "metadata": { "annotations": annotations } }),
            );
        }
        let mut patch = Settings::of(winner).release();
        let annotations = &mut patch["metadata"]["annotations"];
        if has_moved {
            // An undo leaves nothing to undo, so that repeating the command does not reverse it.
            let is_copy = self.record.temporary().is_some();
            annotations[PREVIOUS] = json!(if is_copy { name(self.old) } else { "" });
        }
        annotations[KEPT_ANNOTATION] = Value::Null;
        annotations[RECORD] = Value::Null;
        Step::Patch(winner, patch)
    }
}

/// Makes an unused copy go with its claim, also under `Retain`, if it was provisioned for that claim.
/// A volume that may have someone else's files is kept.
fn discard<'a>(
    copy: &'a Value,
    claim: &Value,
    why: &str,
    is_accepted: bool,
    driver: &str,
) -> Option<Step<'a>> {
    let mut settings = Settings::of(copy);
    // Another provisioner may give a new volume an existing directory.
    let is_blank = copy["spec"]["csi"]["driver"] == driver && !why.starts_with(mover::NOT_EMPTY);
    if name(copy).ends_with(uid(claim)) && (is_accepted || is_blank) {
        "Delete".clone_into(&mut settings.policy);
    } else if !is_accepted {
        "Retain".clone_into(&mut settings.policy);
    }
    let policy = text(&copy["spec"]["persistentVolumeReclaimPolicy"]);
    let is_due = annotation(copy, HELD).is_some() || policy != settings.policy;
    is_due.then(|| Step::Patch(copy, settings.release()))
}

/// Deletes an object, and waits until it is gone.
fn remove(object: &Value) -> Step<'_> {
    match is_deleted(object) {
        true => Step::Wait(format!("waits for the deletion of {}", name(object))),
        false => Step::Delete(object),
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    const RULES: Rules<'static> = Rules {
        image: "image",
        driver: "csi.ashlar.io",
        may_start_mover: true,
        may_fence: true,
        restarts: false,
        cancels: false,
    };

    fn claim(name: &str, volume: &str) -> Value {
        let metadata =
            json!({ "namespace": "shop", "name": name, "uid": name, "finalizers": [FINALIZER] });
        json!({ "metadata": metadata, "spec": { "volumeName": volume } })
    }

    fn pod(mut pod: Value, status: Value) -> Value {
        pod["spec"]["nodeName"] = json!("a");
        pod["status"] = status;
        pod
    }

    /// The claim is fenced, and the mover has finished its first pass.
    fn fenced() -> View {
        let mut data = claim("data", "old");
        data["metadata"]["deletionTimestamp"] = json!("now");
        let ready =
            json!({ "phase": "Running", "conditions": [{ "type": "Ready", "status": "True" }] });
        View {
            volumes: ["old", "new"]
                .map(|name| json!({ "metadata": { "name": name } }))
                .into(),
            pods: vec![pod(mover::pod(&data, "copy", "image"), ready)],
            claims: vec![data, claim("copy", "new")],
        }
    }

    fn record(outcome: Option<Outcome>) -> Record {
        let target = Target::Copy {
            name: "copy".to_owned(),
            class: "ashlar".to_owned(),
            size_bytes: 1,
            node: None,
        };
        Record {
            claim: claim("data", "old"),
            target,
            outcome,
            is_accepted: false,
        }
    }

    fn next_of<'a>(view: &'a View, record: Record, rules: Rules<'_>) -> Step<'a> {
        let old = &view.volumes[0];
        Move { view, old, record }.next(rules)
    }

    fn next(view: &View, outcome: Option<Outcome>) -> Step<'_> {
        next_of(view, record(outcome), RULES)
    }

    fn committed(step: &Step<'_>) -> Option<Outcome> {
        let Step::Patch(_, patch) = step else {
            return None;
        };
        Record::of(patch).unwrap()?.outcome
    }

    #[test]
    fn a_pod_that_came_in_before_the_fence_delays_the_final_pass() {
        let mut view = fenced();
        assert!(matches!(next(&view, None), Step::Finalize(_)));
        let late = json!({
            "metadata": { "namespace": "shop", "name": "late", "ownerReferences": [{ "controller": true }] },
            "spec": { "volumes": [{ "persistentVolumeClaim": { "claimName": "data" } }] },
        });
        view.pods.push(pod(late, json!({ "phase": "Running" })));
        assert!(matches!(next(&view, None), Step::Wait(why) if why.contains("late")));
        view.pods[1]["status"]["phase"] = json!("Pending");
        assert!(matches!(next(&view, None), Step::Delete(pod) if name(pod) == "late"));
    }

    #[test]
    fn only_a_mover_that_succeeded_commits_the_new_volume_and_only_once_that_is_held() {
        let ended = |phase: &str, code: u8| {
            let mut view = fenced();
            let state = json!({ "terminated": { "exitCode": code } });
            view.pods[0]["status"] =
                json!({ "phase": phase, "containerStatuses": [{ "state": state }] });
            view
        };
        let is_given_up =
            |view: &View| matches!(committed(&next(view, None)), Some(Outcome::Old(_)));
        assert!(is_given_up(&ended("Failed", 1)));
        let mut killed = ended("Failed", 137);
        assert!(matches!(next(&killed, None), Step::Delete(_)));
        killed.pods.clear();
        assert!(is_given_up(&killed));

        let mut view = ended("Succeeded", 0);
        let Step::Patch(_, hold) = next(&view, None) else {
            panic!()
        };
        assert_eq!(hold["spec"]["persistentVolumeReclaimPolicy"], "Retain");
        view.volumes[1]["metadata"]["annotations"] = hold["metadata"]["annotations"].clone();
        assert_eq!(
            committed(&next(&view, None)),
            Some(Outcome::New("new".to_owned()))
        );
    }

    /// The final pass has succeeded, and the new volume is held.
    fn proven() -> View {
        let mut view = fenced();
        let state = json!({ "terminated": { "exitCode": 0 } });
        view.pods[0]["status"] =
            json!({ "phase": "Succeeded", "containerStatuses": [{ "state": state }] });
        view.volumes[1]["metadata"]["annotations"] = json!({ HELD: "{}" });
        view
    }

    #[test]
    fn a_claim_that_outgrew_its_copy_keeps_its_volume() {
        let mut view = proven();
        view.volumes[1]["spec"]["capacity"]["storage"] = json!("1Gi");
        view.claims[0]["spec"]["resources"]["requests"]["storage"] = json!("2Gi");
        let outcome = committed(&next(&view, None));
        assert!(matches!(outcome, Some(Outcome::Old(why)) if why.contains("grown")));
    }

    #[test]
    fn the_new_claim_does_not_follow_a_pod_that_was_scaled_down() {
        let mut view = proven();
        let owners = json!([{ "kind": "Pod" }, { "kind": "Cluster" }]);
        view.claims[0]["metadata"]["ownerReferences"] = owners;
        let Step::Patch(_, patch) = next(&view, None) else {
            panic!()
        };
        let claim = Record::of(&patch).unwrap().unwrap().claim;
        let kept = json!([{ "kind": "Cluster" }]);
        assert_eq!(claim["metadata"]["ownerReferences"], kept);
    }

    #[test]
    fn a_failed_move_deletes_only_what_it_brought() {
        let copied = fenced().pods[0]["status"].clone();
        let running = json!({ "phase": "Running" });
        let end = json!({ "terminated": { "exitCode": 1, "message": mover::NOT_EMPTY } });
        let refused = json!({ "phase": "Failed", "containerStatuses": [{ "state": end }] });
        for (volume, status, cancels, before, after) in [
            ("pvc-copy", &running, true, "Retain", "Delete"),
            ("pvc-copy", &refused, false, "Delete", "Retain"),
            ("pvc-copy", &refused, true, "Retain", "Retain"),
            ("nfs-copy", &running, true, "Delete", "Retain"),
            ("nfs-copy", &copied, true, "Retain", "Delete"),
            ("pvc-older", &copied, true, "Retain", "Retain"),
            ("pvc-older", &copied, true, "Delete", "Delete"),
            ("pvc-older", &running, true, "Delete", "Retain"),
            ("pvc-older", &refused, true, "Delete", "Retain"),
            ("pvc-older", &refused, false, "Delete", "Retain"),
        ] {
            let (mut view, rules) = (fenced(), Rules { cancels, ..RULES });
            view.pods[0]["status"] = status.clone();
            view.claims[1] = claim("copy", volume);
            view.volumes[1]["metadata"]["name"] = json!(volume);
            view.volumes[1]["spec"]["persistentVolumeReclaimPolicy"] = json!(before);
            if volume.starts_with("pvc-") {
                view.volumes[1]["spec"]["csi"] = json!({ "driver": rules.driver });
            }
            let Step::Patch(_, patch) = next_of(&view, record(None), rules) else {
                panic!("{volume} {status}")
            };
            let failed = Record::of(&patch).unwrap().unwrap();
            view.pods.clear();
            if let Step::Patch(_, patch) = next_of(&view, failed.clone(), rules) {
                let key = "persistentVolumeReclaimPolicy";
                view.volumes[1]["spec"][key] = patch["spec"][key].clone();
            }
            let policy = &view.volumes[1]["spec"]["persistentVolumeReclaimPolicy"];
            assert_eq!(policy, after, "{volume} {status}");
            let step = next_of(&view, failed, rules);
            assert!(matches!(step, Step::Delete(claim) if name(claim) == "copy"));
        }
    }

    #[test]
    fn a_mover_on_a_dead_node_ends_the_move() {
        let mut view = fenced();
        view.pods[0]["metadata"]["deletionTimestamp"] = json!("now");
        let outcome = committed(&next(&view, None));
        assert!(matches!(outcome, Some(Outcome::Old(_))));
        assert!(matches!(next(&view, outcome), Step::Kill(_)));
    }

    #[test]
    fn the_name_is_freed_only_for_a_volume_that_waits() {
        let (mut view, new) = (fenced(), || Some(Outcome::New("new".to_owned())));
        view.pods.clear();
        view.claims.pop();
        let Step::Patch(volume, offer) = next(&view, new()) else {
            panic!()
        };
        assert_eq!(
            (name(volume), &offer["spec"]["claimRef"]["name"]),
            ("new", &json!("data"))
        );
        view.volumes[1]["spec"] = offer["spec"].clone();
        assert!(matches!(next(&view, new()), Step::Wait(_)));
        view.volumes[1]["status"] = json!({ "phase": "Available" });
        assert!(matches!(next(&view, new()), Step::Patch(claim, _) if name(claim) == "data"));

        view.claims[0] = claim("data", "empty");
        assert!(matches!(next(&view, new()), Step::Stuck(_)));
    }
}
