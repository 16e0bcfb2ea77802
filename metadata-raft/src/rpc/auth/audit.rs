//! Audit records.
//!
//! Invariants:
//! - Every attempted mutation is logged by the member that executed it. If none did, or the caller
//!   disconnected, the member that received the request logs it.
//! - A record contains no request contents except names, ids and settings.
//! - The leader's records also enter the event log.

use ashlar_platform::grpc::AuditUser;
use ashlar_platform::telemetry::{self, Parent};
use tonic::{Code, Status};

use super::origin::Origin;
use super::request_scope::{self, Scope};
use super::wording::{Names, Phrase};
use crate::clock::unix_ms;
use crate::consensus::Consensus;
use crate::context::Context;
use crate::model::events::{About, Kind, Observation, abridged};

/// Length of a valid request id.
const REQUEST_ID_BYTES: usize = 16;

/// Limit on the logged reason, which may quote the request.
const REASON_CHARS_MAX: usize = 1024;

/// The RPCs that daemons and volume clients call in their ordinary work.
const ROUTINE: [&str; 6] = [
    "RegisterNode",
    "RegisterDisk",
    "OpenVolume",
    "CloseVolume",
    "ChangeReplicas",
    "SetVolumeFormat",
];

/// A call in progress. It is logged even if the caller disconnects.
pub(crate) struct AuditRecord<'a> {
    consensus: &'a Consensus,
    origin: &'a Origin,
    method: &'static str,
    /// Described before the call, while a deleted object still has its name.
    object: String,
    phrase: Phrase,
    about: About,
    request_id: String,
    /// The request changes nothing, so only a failure is logged.
    is_known: bool,
    ended: bool,
}

impl<'a> AuditRecord<'a> {
    /// `None` for calls that change nothing.
    pub fn begin(
        cx: &'a Context,
        origin: &'a Origin,
        method: &'static str,
        scope: &Scope<'_>,
    ) -> Option<Self> {
        let (object, state) = (scope.object?, cx.consensus.state());
        Some(Self {
            consensus: &cx.consensus,
            origin,
            method: method.rsplit('/').next().unwrap_or(method),
            object: object.describe(&state),
            phrase: scope.request?.phrase(Names(&state)),
            about: scope.about(&state),
            is_known: object.is_known(&state),
            request_id: hex::encode(
                &scope.request_id[..scope.request_id.len().min(REQUEST_ID_BYTES)],
            ),
            ended: false,
        })
    }

    /// ReadState is the only audited read, because the state contains secrets.
    pub fn of_reading(cx: &'a Context, origin: &'a Origin) -> Self {
        Self {
            consensus: &cx.consensus,
            origin,
            method: "ReadState",
            object: "the whole state".to_owned(),
            phrase: Phrase::new(("read", "read"), "all metadata"),
            about: About::default(),
            request_id: String::new(),
            is_known: false,
            ended: false,
        }
    }

    /// The call's tracing span.
    pub fn span(&self, parent: &Parent) -> tracing::Span {
        telemetry::span(self.method, parent, &self.object, &self.request_id)
    }

    /// Logs the outcome. `None`: another member executed the call and logs it.
    pub fn end(mut self, outcome: Option<Result<(), &Status>>) {
        self.ended = true;
        if let Some(outcome) = outcome.filter(|o| o.is_err() || !self.is_known) {
            let code = outcome.err().map_or(Code::Ok, Status::code);
            self.log(code, outcome.err().map_or("", Status::message));
        }
    }

    fn log(&self, code: Code, why: &str) {
        let (role, name) = match self.origin.caller.identity() {
            Some(identity) => (identity.role.name(), identity.name.as_str()),
            None => ("", ""),
        };
        let address = self.origin.caller.address.map(|a| a.to_string());
        let address = address.unwrap_or_default();
        let (method, object, request_id) = (self.method, &self.object, &self.request_id);
        let outcome = crate::metrics::code_name(code);
        let why = request_scope::shown(why, REASON_CHARS_MAX);
        let user = self.origin.user.as_ref().map(AuditUser::as_str);
        let sentence = abridged(&self.phrase.sentence(code));
        tracing::info!(target: "audit", member = self.consensus.id(), role, name, user, address, method, object, request_id, outcome, why, sentence);
        if !self.consensus.is_leader() {
            return;
        }
        let kind = match ROUTINE.contains(&method) {
            true => Kind::Client,
            false => Kind::Request,
        };
        let seen = Observation::new(kind, method, object.clone(), self.about.clone(), unix_ms());
        let mut seen = seen.detailed(&why).saying(&sentence);
        let mut fingerprint = self.phrase.fingerprint();
        if code == Code::Ok && self.phrase.succeeds_once() {
            fingerprint = crc32c::crc32c_append(fingerprint, request_id.as_bytes());
        }
        seen.topic.set_fingerprint(fingerprint);
        seen.topic.set_caller(role, name, user);
        seen.topic.outcome = outcome.to_owned();
        seen.address = address;
        self.consensus.outbox().add(seen);
    }
}

impl Drop for AuditRecord<'_> {
    fn drop(&mut self) {
        if !self.ended {
            self.log(
                Code::Cancelled,
                "the caller disconnected; the request may have been executed",
            );
        }
    }
}
