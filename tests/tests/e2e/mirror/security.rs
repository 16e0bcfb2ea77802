//! What the mirror role and the link's certificates reach.

use std::net::TcpStream;

use ashlar_tests::e2e::exposition::scrape_at;
use ashlar_tests::e2e::{ClusterSpec, Export, wait_until};

use super::image::Image;
use super::site::{LIMIT, pair, small};

#[test]
fn the_mirror_role_reaches_only_points_and_standbys() {
    let [a, mut b] = pair(&ClusterSpec {
        tls: true,
        ..small()
    });
    let mut data = Image::empty(4);
    for volume in ["data", "private"] {
        a.ok(&format!("volume create {volume} --size 4MiB"));
        data.fill(&a.cluster, volume, 1);
        a.ok(&format!("snapshot create {volume} --name {volume}-own"));
    }
    a.ok("mirror enable data --interval 1s");
    b.catch_up();
    a.ok("volume resize data 8MiB");
    data.0.resize(8 << 20, 0);
    b.catch_up();
    b.ok("mirror drill data");
    data.check(&b.cluster, "data-drill");

    let role = format!("--tls-dir={}", a.cluster.scratch("mirror").display());
    for volume in ["data", "private"] {
        let error = Export::refused(&a.cluster, volume, &[&role]);
        assert!(error.contains("mirror"), "{error}");
        let repository = a.cluster.scratch("repository");
        a.refused(
            &format!(
                "backup create --snapshot {volume}-own --to file://{} {role}",
                repository.display()
            ),
            "mirror",
        );
    }
    for line in [
        "volume resize data 12MiB",
        "volume delete private --yes",
        "snapshot create data --name other",
        "mirror enable private",
        "mirror demote data",
        "mirror disable data",
    ] {
        a.refused(&format!("{line} {role}"), "role");
    }
    // The link's certificate opens nothing in a cluster, and a cluster's nothing on the link.
    a.refused(
        &format!(
            "mirror status --timeout 15 --tls-dir={}",
            a.cluster.scratch("link").display()
        ),
        "certificate",
    );
    b.start_worker(&[&format!(
        "--link-tls-dir={}",
        a.cluster.scratch("mirror").display()
    )]);
    b.wait_problem("certificate");
}

#[test]
fn the_metrics_show_whichever_certificate_expires_first() {
    let [mut a, mut b] = pair(&ClusterSpec {
        tls: true,
        ..small()
    });
    b.kill_worker();
    let address = format!("127.0.0.1:{}", b.cluster.spare_port().unwrap());
    let (ca, short) = (a.cluster.tls_dir("ca"), a.cluster.scratch("short"));
    a.ok(&format!(
        "certs issue mirror short --ca {} --out {} --days 2",
        ca.display(),
        short.display()
    ));
    for flag in ["--tls-dir", "--link-tls-dir"] {
        a.start_worker(&[
            &format!("{flag}={}", short.display()),
            &format!("--metrics={address}"),
        ]);
        wait_until("the metrics", LIMIT, || TcpStream::connect(&address).ok());
        let seconds = scrape_at(&address)
            .value("ashlar_certificate_remaining_seconds", &[])
            .unwrap();
        assert!(seconds <= 2.0 * 86_400.0, "{flag}: {seconds}");
    }
}
