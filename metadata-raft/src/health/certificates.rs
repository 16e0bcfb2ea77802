//! Conditions of the certificates that members, storage daemons and clients report.

use std::time::Duration;

use ashlar_proto::rpc::metadata::CertificateValidity;

use super::members::span;
use super::rules::Rule;
use crate::dashboard::view::ClusterHealth::{Degraded, Ok};
use crate::leader::liveness::certificates::is_due;

pub const EXPIRES: Rule = Rule {
    name: "AshlarCertificateExpires",
    severity: "warning",
    wait: Duration::from_secs(60 * 60),
    impact: Ok,
    summary: "Certificates expire soon",
    event: "the certificate of {} expires soon",
    action: "Renew the certificates. `ashlar certs show DIR` shows when one expires.",
};

pub const EXPIRED: Rule = Rule {
    name: "AshlarCertificateExpired",
    severity: "critical",
    wait: Duration::ZERO,
    impact: Degraded,
    summary: "Certificates have expired, so new connections of these processes fail",
    event: "the certificate of {} has expired",
    action: "Renew the certificates. The processes load them without a restart.",
};

/// The condition of a certificate, if it has one, and a detail for its subject.
pub(super) fn judge(validity: CertificateValidity) -> Option<(&'static Rule, String)> {
    match validity.remaining_seconds {
        _ if !is_due(validity) => None,
        0 => Some((&EXPIRED, "expired".to_owned())),
        left => {
            let left = span(left.saturating_mul(1000));
            Some((&EXPIRES, format!("expires in {left}")))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_certificate_is_reported_in_its_last_14_days_and_second_half() {
        let of = |remaining: u64, lifetime: u64| {
            let found = judge(CertificateValidity {
                remaining_seconds: remaining * 86_400,
                lifetime_seconds: lifetime * 86_400,
            });
            found.map(|(rule, _)| rule)
        };
        assert_eq!([of(14, 365), of(6, 7), of(0, 0)], [None; 3]);
        assert_eq!([of(13, 365), of(3, 7)], [Some(&EXPIRES); 2]);
        assert_eq!(of(0, 7), Some(&EXPIRED));
    }
}
