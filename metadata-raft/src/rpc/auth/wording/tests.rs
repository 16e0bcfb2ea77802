//! Sentences for input that the CLI does not send. tests/tests/e2e/monitoring has the usual ones.

use ashlar_proto::rpc::metadata as pb;

use super::*;

fn phrase(request: &dyn Worded) -> Phrase {
    request.phrase(Names(&State::new()))
}

#[test]
fn a_size_is_never_rounded() {
    let sizes = [1 << 30, 3 << 29, (1 << 30) + (1 << 20), (1 << 30) + 1, 0];
    let expected = ["1 GiB", "1.5 GiB", "1025 MiB", "1073741825 B", "0 B"];
    assert_eq!(sizes.map(bytes), expected);
    assert_eq!(bytes(u64::MAX), "18446744073709551615 B");
}

#[test]
fn a_refused_repository_url_loses_its_credentials() {
    let request = pb::CreateScheduleRequest {
        backup_url: "s3://key:secret@bucket/a?token=secret".into(),
        ..Default::default()
    };
    let sentence = phrase(&request).sentence(Code::InvalidArgument);
    assert!(sentence.contains("s3://bucket/a") && !sentence.contains("secret"));
}

#[test]
fn values_that_the_sentence_omits_change_the_fingerprint() {
    let with = |end: &str| {
        let labels = (0..20).map(|n| (n.to_string(), "x".repeat(100) + end));
        phrase(&pb::SetVolumeLabelsRequest {
            set: labels.collect(),
            ..Default::default()
        })
    };
    assert_eq!(with("a").sentence(Code::Ok), with("b").sentence(Code::Ok));
    assert_ne!(with("a").fingerprint(), with("b").fingerprint());
    assert_eq!(with("a").fingerprint(), with("a").fingerprint());
}

#[test]
fn a_request_without_a_response_is_not_called_a_failure() {
    let phrase = phrase(&pb::DeletePoolRequest {
        name: "a".into(),
        ..Default::default()
    });
    assert_eq!(
        [Code::Ok, Code::NotFound, Code::Cancelled].map(|code| phrase.sentence(code)),
        [
            "deleted pool a",
            "could not delete pool a",
            "tried to delete pool a"
        ]
    );
}
