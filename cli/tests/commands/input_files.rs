//! Files and environment variables as people save them.

use std::fs::{self, File};
use std::path::Path;

use crate::harness::{Cluster, Outcome, ashlar};

fn run(directory: &Path, line: &str) -> Outcome {
    Outcome::of(&mut ashlar(directory, line))
}

fn utf16(text: &str) -> Vec<u8> {
    let marked = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    marked.encode_utf16().flat_map(u16::to_le_bytes).collect()
}

#[test]
fn huge_and_endless_files_are_refused_with_their_limit() {
    let c = Cluster::start();
    let huge = File::create(c.directory().join("huge")).unwrap();
    huge.set_len(3 << 30).unwrap();
    let repository = format!("--from file://{}", c.directory().display());
    for (line, message) in [
        ("certs show huge", "limit of 4 MiB"),
        ("certs show /dev/zero", "limit of 4 MiB"),
        ("metadata restore huge", "limit of 2 GiB"),
        (
            "metadata restore /dev/zero",
            "not an Ashlar metadata backup",
        ),
        ("volume orphans --pv-list huge", "limit of 512 MiB"),
        (
            &format!("backup ls {repository} --key-file /dev/zero"),
            "limit of 4 KiB",
        ),
    ] {
        c.run(line).reports(message);
    }
}

#[test]
fn a_list_may_be_yaml_or_utf16() {
    let c = Cluster::with_volumes(&[]);
    c.ok("volume create v --size 1GiB --label csi.storage.k8s.io/pv/name=pvc-1");
    let json = r#"{"kind": "List", "items": [{"metadata": {"labels": {"team": "ü"}}, "spec": {"volumeName": "pvc-1"}}]}"#;
    let yaml = "items:\n- metadata:\n    labels:\n      team: ü\n  spec:\n    volumeName: pvc-1\nkind: List\n";
    for text in [json, yaml] {
        for bytes in [text.into(), format!("\u{feff}{text}").into(), utf16(text)] {
            fs::write(c.directory().join("list"), bytes).unwrap();
            let usage = c.json("volume usage --by team --pvc-list list");
            assert_eq!(usage[0]["value"], "ü");
        }
    }
}

#[test]
fn pem_files_may_have_a_byte_order_mark() {
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    run(directory, "certs init --ca ca").exits(0);
    run(directory, "certs issue admin ann --ca ca --out ann").exits(0);
    for name in [
        "ca/ca.crt",
        "ca/ca.key",
        "ann/ca.crt",
        "ann/tls.crt",
        "ann/tls.key",
    ] {
        let text = fs::read_to_string(directory.join(name)).unwrap();
        fs::write(directory.join(name), format!("\u{feff}{text}")).unwrap();
    }
    ashlar_platform::identity::Tls::open(&directory.join("ann")).unwrap();
    run(directory, "certs renew ann --ca ca")
        .exits(0)
        .prints("admin/ann");
}

#[test]
fn extra_dns_names_survive_a_renewal_and_grant_no_role() {
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    run(directory, "certs init").exits(0);
    let issue = "certs issue metadata 1 --out member --dns-name";
    for refused in ["root.ADMIN.ashlar.internal.", "a/b"] {
        run(directory, &format!("{issue} {refused}")).exits(2);
    }
    run(
        directory,
        &format!("{issue} ashlar.example.com,*.example.net"),
    )
    .exits(0);
    run(directory, "certs renew member")
        .exits(0)
        .prints("metadata/1");
    let pem = fs::read(directory.join("member/tls.crt")).unwrap();
    let (_, pem) = x509_parser::pem::parse_x509_pem(&pem).unwrap();
    let certificate = pem.parse_x509().unwrap();
    let extension = certificate.subject_alternative_name().unwrap().unwrap();
    let expected = [
        "1.metadata.ashlar.internal",
        "ashlar.example.com",
        "*.example.net",
    ];
    let expected = expected.map(x509_parser::extensions::GeneralName::DNSName);
    assert_eq!(extension.value.general_names, expected);
}

#[test]
fn s3_settings_are_checked_and_credentials_are_not_shown() {
    let directory = tempfile::tempdir().unwrap();
    let list = |url: &str, endpoint: &str| {
        let mut command = ashlar(directory.path(), "backup list");
        command.env("ASHLAR_BACKUP_REPOSITORY", url);
        command.env("AWS_ENDPOINT_URL", endpoint);
        command.envs([
            ("AWS_ACCESS_KEY_ID", "a\n"),
            ("AWS_SECRET_ACCESS_KEY", "b\n"),
        ]);
        command
    };
    let schemeless = "127.0.0.1:9";
    Outcome::of(&mut list("s3://bucket/a", schemeless))
        .exits(2)
        .reports("invalid AWS_ENDPOINT_URL");
    for url in [
        "s3://KEY:12/hidden@bucket/a",
        "s3:KEY:hidden@bucket",
        "KEY:hidden@bucket",
    ] {
        Outcome::of(&mut list(url, schemeless))
            .exits(2)
            .omits("hidden");
        Outcome::of(list(url, schemeless).arg("--help"))
            .exits(0)
            .omits("hidden");
    }
}
