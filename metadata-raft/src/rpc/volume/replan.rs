//! Retries of commands that the leader plans from its state.
//!
//! Another command may commit between a plan and its proposal, and invalidate the plan's epoch,
//! revision or disks. The caller chose none of them, so the leader plans again.
//!
//! Invariant: only a refusal is retried here. It changes nothing, and leaves the request key unused.

use ashlar_proto::rpc::metadata as pb;
use tonic::Code;

use crate::consensus::fault::Fault;

/// Proposals for one request.
const ATTEMPTS_MAX: u32 = 8;

/// The next step of a request.
pub(super) enum Plan<P> {
    /// The request is already satisfied.
    Done(Box<pb::Volume>),
    Commit(P),
}

/// Commits a plan, and plans again after a refusal. The refusal stands if the plan is unchanged.
///
/// Only the first plan needs a read barrier: a refusal follows all earlier commits.
pub(super) async fn commit_planned<P, F>(
    plan: impl Fn() -> Result<Plan<P>, Fault>,
    commit: impl Fn(P) -> F,
) -> Result<pb::Volume, Fault>
where
    P: Clone + PartialEq,
    F: Future<Output = Result<pb::Volume, Fault>>,
{
    let mut refused: Option<(P, Fault)> = None;
    let mut attempts = 0;
    loop {
        let next = match plan()? {
            Plan::Done(volume) => return Ok(*volume),
            Plan::Commit(next) => next,
        };
        if let Some((last, refusal)) = refused.take()
            && (last == next || attempts == ATTEMPTS_MAX)
        {
            return Err(refusal);
        }
        attempts += 1;
        match commit(next.clone()).await {
            Err(fault) if is_refusal(&fault) => refused = Some((next, fault)),
            result => return result,
        }
    }
}

/// Whether a failed proposal is known to have had no effect. The router retries the others.
pub(super) fn is_refusal(fault: &Fault) -> bool {
    matches!(fault, Fault::Status(status) if status.code() != Code::Unavailable)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use tonic::Status;

    use super::*;

    /// Fails the first `failures` proposals with `code`. `plan` gets the number of proposals so
    /// far. Returns whether the request succeeded, and the number of proposals.
    async fn run(plan: fn(u32) -> Plan<u32>, failures: u32, code: Code) -> (bool, u32) {
        let proposals = Cell::new(0);
        let commit = |_: u32| {
            proposals.set(proposals.get() + 1);
            std::future::ready(match proposals.get() > failures {
                true => Ok(pb::Volume::default()),
                false => Err(Fault::from(Status::new(code, "injected"))),
            })
        };
        let result = commit_planned(|| Ok(plan(proposals.get())), commit).await;
        (result.is_ok(), proposals.get())
    }

    #[tokio::test]
    async fn an_outdated_plan_is_replaced_a_bounded_number_of_times() {
        assert_eq!(run(Plan::Commit, 2, Code::Aborted).await, (true, 3));
        let endless = run(Plan::Commit, u32::MAX, Code::Aborted).await;
        assert_eq!(endless, (false, ATTEMPTS_MAX));
    }

    #[tokio::test]
    async fn an_unchanged_plan_or_an_unknown_outcome_is_not_retried() {
        assert_eq!(run(|_| Plan::Commit(0), 1, Code::Aborted).await, (false, 1));
        assert_eq!(run(Plan::Commit, 1, Code::Unavailable).await, (false, 1));
    }
}
