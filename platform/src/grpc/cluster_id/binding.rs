//! The client's end: the choice of a cluster, its memory, and the check of responses (I1 to I3).
//!
//! Invariants:
//! - All clients of one process with the same addresses share one binding.
//! - A confirmed id never changes.

use std::error::Error as _;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};

use ashlar_proto::ids::ClusterId;
use tonic::Status;
use tonic::metadata::MetadataMap;

use super::{HEADER_LEVEL, RESPONSE_HEADER};
use crate::grpc::names::address_directory;
use crate::process_mutants::ProcessMutant;

const FILE: &str = "cluster-id";
/// A member that awaits a recovery is ignored for this long after the own cluster served a call.
const SERVED_FOR: Duration = Duration::from_secs(10);

static BINDINGS: Mutex<Vec<Weak<ClusterBinding>>> = Mutex::new(Vec::new());

/// The cluster that a set of addresses means to this process.
#[derive(Debug)]
pub struct ClusterBinding {
    /// Sorted and distinct.
    addresses: Vec<String>,
    state: Mutex<State>,
}

#[derive(Default, Debug)]
struct State {
    /// Only remembered, until `is_confirmed`.
    id: Option<ClusterId>,
    is_confirmed: bool,
    /// No majority replaces the remembered id.
    is_pinned: bool,
    outvoted_by: Option<ClusterId>,
    /// The highest feature level that the cluster has shown.
    level: u32,
    file: Option<PathBuf>,
    /// When the own cluster last served a call.
    served_at: Option<Instant>,
}

/// Who sent a response that counts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::grpc) enum Responder {
    Member,
    /// It may be about to recover this cluster, or another one.
    WithoutId,
}

impl ClusterBinding {
    /// The binding of these addresses, which lasts while this value or one of their clients does.
    pub fn of(addresses: &[String]) -> Arc<Self> {
        let mut addresses = addresses.to_vec();
        addresses.sort();
        addresses.dedup();
        let mut all = BINDINGS.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|binding| binding.strong_count() > 0);
        let mut live = all.iter().filter_map(Weak::upgrade);
        live.find(|binding| binding.addresses == addresses)
            .unwrap_or_else(|| {
                // A process may know several clusters.
                let hash = BuildHasherDefault::<DefaultHasher>::new().hash_one(&addresses);
                let file = address_directory().map(|d| d.join(format!("{FILE}-{hash:x}")));
                let state = Mutex::new(State {
                    id: file.as_deref().and_then(|path| load(path).ok()?),
                    file,
                    ..State::default()
                });
                let binding = Arc::new(Self { addresses, state });
                all.push(Arc::downgrade(&binding));
                binding
            })
    }

    /// Loads the id from `directory`, and saves it there once it is chosen. With `is_pinned`, a
    /// majority of the addresses cannot replace it. Call this before the first request.
    ///
    /// # Errors
    /// If the file exists, but is unreadable or holds no id.
    pub fn remember_in(&self, directory: &Path, is_pinned: bool) -> io::Result<()> {
        let path = directory.join(FILE);
        let id = load(&path)?;
        let mut state = self.state();
        if !state.is_confirmed {
            (state.id, state.is_pinned, state.file) = (id, is_pinned, Some(path));
        }
        Ok(())
    }

    /// Stands in for a missing memory. A majority of the addresses can replace this id.
    pub fn assume(&self, id: ClusterId) {
        let mut state = self.state();
        if state.id.is_none() {
            (state.id, state.is_pinned) = (Some(id), false);
        }
    }

    /// The id, once the members have confirmed it.
    pub fn confirmed(&self) -> Option<ClusterId> {
        let state = self.state();
        state.id.filter(|_| state.is_confirmed)
    }

    /// Lets a majority of the addresses replace the remembered id.
    pub fn unpin(&self) {
        self.state().is_pinned = false;
    }

    /// The id that requests carry.
    pub fn id(&self) -> Option<ClusterId> {
        self.state().id
    }

    /// The cluster at a majority of the addresses, while no member of the pinned one responds.
    pub fn outvoted_by(&self) -> Option<ClusterId> {
        self.state().outvoted_by
    }

    /// Binds to a cluster without asking the members, unless one is already confirmed.
    pub fn confirm(&self, id: ClusterId) {
        let mut state = self.state();
        if std::mem::replace(&mut state.is_confirmed, true) {
            return;
        }
        state.outvoted_by = None;
        state.id = Some(id);
        if let Some(path) = &state.file
            && load(path).ok().flatten() != Some(id)
            && let Err(error) = crate::fs::replace(path, format!("{id}\n").as_bytes(), 0o666)
        {
            tracing::warn!(%error, path = %path.display(), "cannot save the cluster id");
        }
    }

    /// Whether the members must be asked before a call. A single address needs no vote: its first
    /// response names the cluster.
    pub(in crate::grpc) fn needs_vote(&self) -> bool {
        let state = self.state();
        !state.is_confirmed
            && (self.addresses.len() > 1 || state.id.is_some())
            && !ProcessMutant::StrangersAnswer.is_active()
    }

    /// Applies I1 to the `(id, level)` of the members that have responded. Returns whether that
    /// settles the vote. `is_final`: no further response will come.
    pub(in crate::grpc) fn count(&self, votes: &[(ClusterId, u32)], is_final: bool) -> bool {
        let ids = || votes.iter().map(|(id, _)| *id);
        let is_majority =
            |id: &ClusterId| 2 * ids().filter(|v| v == id).count() > self.addresses.len();
        let (majority, mut named) = (ids().find(is_majority), ids().filter(|id| !id.is_nil()));
        let mut state = self.state();
        let chosen = match (state.id, majority) {
            (Some(own), _) if ids().any(|id| id == own) => Some(own),
            // A new or recovering cluster has no id yet.
            (_, Some(ClusterId::NIL)) if !is_final => return true,
            (None, Some(id)) if !id.is_nil() => Some(id),
            _ if !is_final => return false,
            (None, _) => named.next().filter(|first| named.all(|id| id == *first)),
            (Some(_), majority) => {
                let other = majority.filter(|id| !id.is_nil());
                let is_forgotten = state.file.as_ref().is_some_and(|path| !path.exists());
                state.outvoted_by = other;
                other.filter(|_| !state.is_pinned || is_forgotten)
            }
        };
        let Some(chosen) = chosen else { return false };
        let levels = votes.iter().filter(|(id, _)| *id == chosen);
        state.level = levels.fold(state.level, |high, (_, level)| high.max(*level));
        drop(state);
        self.confirm(chosen);
        true
    }

    /// Replaces the outcome of an attempt with `UNAVAILABLE` if it came from a stranger (I2).
    pub(in crate::grpc) fn check(
        &self,
        outcome: Result<&MetadataMap, &Status>,
    ) -> Result<Responder, Status> {
        let headers = outcome.unwrap_or_else(Status::metadata);
        let named = parse(headers);
        let mut state = self.state();
        let Some(own) = state.id else {
            drop(state);
            if let Some((id, _)) = named.filter(|(id, _)| !id.is_nil() && self.addresses.len() == 1)
            {
                self.confirm(id);
            }
            return Ok(Responder::Member);
        };
        let other = match named {
            _ if ProcessMutant::StrangersAnswer.is_active() => return Ok(Responder::Member),
            Some((ClusterId::NIL, _)) => {
                return match state.served_at.is_some_and(|at| at.elapsed() < SERVED_FOR) {
                    true => Err(Status::unavailable(
                        "the member has not joined a cluster yet",
                    )),
                    false => Ok(Responder::WithoutId),
                };
            }
            Some((id, level)) if id == own => {
                state.level = state.level.max(level);
                state.served_at = outcome.ok().map(|_| Instant::now()).or(state.served_at);
                return Ok(Responder::Member);
            }
            Some((id, _)) => format!("cluster {id}"),
            // The caller or a proxy may have made this outcome, and not a member.
            None if state.level < HEADER_LEVEL
                || !headers.contains_key("content-type")
                || outcome.is_err_and(|s| s.source().is_some() || crate::grpc::is_transient(s)) =>
            {
                return Ok(Responder::Member);
            }
            None => "a cluster of an older release".to_owned(),
        };
        let way_out = match &state.file {
            Some(path) => format!("delete {} and restart it", path.display()),
            None => "restart it".to_owned(),
        };
        Err(Status::unavailable(format!(
            "the member belongs to {other}, but this process to cluster {own}; correct its \
             metadata addresses or, if that cluster is gone for good, {way_out}"
        )))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn load(path: &Path) -> io::Result<Option<ClusterId>> {
    match std::fs::read_to_string(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        text => text?.trim().parse().map(Some).map_err(|_| {
            let message = format!("{} holds no cluster id; delete it", path.display());
            io::Error::new(io::ErrorKind::InvalidData, message)
        }),
    }
}

fn parse(headers: &MetadataMap) -> Option<(ClusterId, u32)> {
    let (id, level) = headers
        .get(RESPONSE_HEADER)?
        .to_str()
        .ok()?
        .split_once(' ')?;
    Some((id.parse().ok()?, level.parse().ok()?))
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    const OWN: ClusterId = ClusterId([1; 16]);
    const OTHER: ClusterId = ClusterId([2; 16]);

    fn binding(members: usize) -> ClusterBinding {
        ClusterBinding {
            addresses: (0..members).map(|n| n.to_string()).collect(),
            state: Mutex::default(),
        }
    }

    fn vote(binding: &ClusterBinding, ids: &[ClusterId]) -> Option<ClusterId> {
        let votes = Vec::from_iter(ids.iter().map(|id| (*id, HEADER_LEVEL)));
        let is_settled = (1..=votes.len()).any(|n| binding.count(&votes[..n], n == votes.len()));
        binding.id().filter(|_| is_settled)
    }

    fn remembering(directory: &Path, is_pinned: bool) -> ClusterBinding {
        std::fs::write(directory.join(FILE), OWN.to_string()).unwrap();
        let binding = binding(3);
        binding.remember_in(directory, is_pinned).unwrap();
        binding
    }

    #[test]
    fn a_new_process_follows_the_majority_or_the_only_cluster() {
        assert_eq!(vote(&binding(3), &[OTHER, OWN, OWN]), Some(OWN));
        assert_eq!(vote(&binding(3), &[ClusterId::NIL, OWN]), Some(OWN));
        assert_eq!(vote(&binding(3), &[OTHER, OWN]), None);
    }

    #[test]
    fn a_remembered_cluster_yields_only_to_a_majority_and_only_if_not_pinned() {
        let directory = tempfile::tempdir().unwrap();
        let start = |is_pinned| remembering(directory.path(), is_pinned);
        assert_eq!(vote(&start(false), &[OTHER, OTHER, OWN]), Some(OWN));
        assert_eq!(vote(&start(false), &[OTHER]), None);
        let pinned = start(true);
        assert_eq!(vote(&pinned, &[OTHER, OTHER]), None);
        assert_eq!(
            (pinned.id(), pinned.outvoted_by()),
            (Some(OWN), Some(OTHER))
        );
        pinned.unpin();
        assert_eq!(vote(&pinned, &[OTHER, OTHER]), Some(OTHER));
        let saved = std::fs::read_to_string(directory.path().join(FILE)).unwrap();
        assert_eq!(saved.trim(), OTHER.to_string());
    }

    #[test]
    fn an_assumed_cluster_yields_to_no_minority_and_is_saved_once_confirmed() {
        let (directory, binding) = (tempfile::tempdir().unwrap(), binding(3));
        binding.remember_in(directory.path(), true).unwrap();
        binding.assume(OWN);
        assert_eq!(vote(&binding, &[OTHER]), None);
        assert_eq!(vote(&binding, &[OTHER, OWN]), Some(OWN));
        assert_eq!(load(&directory.path().join(FILE)).unwrap(), Some(OWN));
    }

    #[test]
    fn a_member_without_an_id_counts_only_while_the_own_cluster_serves_nothing() {
        let binding = binding(3);
        binding.confirm(OWN);
        let from = |cluster: ClusterId| {
            let mut headers = MetadataMap::new();
            headers.insert(RESPONSE_HEADER, format!("{cluster} 9").parse().unwrap());
            binding.check(Ok(&headers)).ok()
        };
        let expected = [Some(Responder::WithoutId), Some(Responder::Member), None];
        assert_eq!([ClusterId::NIL, OWN, ClusterId::NIL].map(from), expected);
    }

    #[test]
    fn no_response_of_a_stranger_counts() {
        let from = |cluster: Option<ClusterId>, level: u32| {
            let mut status = Status::not_found("no such volume");
            let grpc = "application/grpc".parse().unwrap();
            status.metadata_mut().insert("content-type", grpc);
            if let Some(cluster) = cluster {
                let value = format!("{cluster} {level}").parse().unwrap();
                status.metadata_mut().insert(RESPONSE_HEADER, value);
            }
            status
        };
        let binding = binding(1);
        let counts = |status: Status| binding.check(Err(&status)).is_ok();
        assert!(counts(from(Some(OWN), HEADER_LEVEL - 1)));
        assert!(!counts(from(Some(OTHER), HEADER_LEVEL)));
        // A member that was rolled back to 0.4.0, which only a lower level allows.
        assert!(counts(from(None, 0)));
        assert!(counts(from(Some(OWN), HEADER_LEVEL)));
        assert!(!counts(from(None, 0)));
        assert!(counts(Status::unavailable("connection refused")));
        assert!(
            binding.check(Ok(&MetadataMap::new())).is_ok(),
            "made by the caller"
        );
    }
}
