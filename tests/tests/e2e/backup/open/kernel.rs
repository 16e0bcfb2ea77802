//! `ashlar backup mount` on the host's kernel, and with LUKS on a node's.

use ashlar_tests::e2e::uml::{Kernel, Network, Node};
use ashlar_tests::e2e::{have, place, skipped};
use csi_driver::luks::{self, Keys, Secrets};

use super::*;

/// A world with the directory `m` and some files in `tree`, if this machine can mount.
fn world() -> Option<World> {
    let opens = |device| File::open(device).is_ok();
    if !(rustix::process::geteuid().is_root() && opens("/dev/fuse") && opens("/dev/loop-control")) {
        skipped("mounts need root, FUSE and loop devices");
        return None;
    }
    have(&["mkfs.ext4", "mkfs.xfs", "xfs_io", "fdisk", "partx"]).then(|| {
        let world = World::new(2, 1 << 20);
        world.sh("chmod 700 .; mkdir m tree; head -c 3M /dev/urandom >tree/a; seq 9999 >tree/b");
        world
    })
}

impl World {
    /// The loop device of a mount, with the device number of its image. Other tests reuse the name.
    fn loop_devices(&self, mount: &str) -> String {
        self.sh(&format!(
            "losetup -nO NAME,BACK-MAJ:MIN $(findmnt -nro SOURCE {mount})"
        ))
    }

    /// Waits until no mount, temporary file or one of those devices is left.
    #[track_caller]
    fn assert_clean(&self, devices: &str) {
        self.sh(r#"! grep "$PWD" /proc/mounts || exit 1; ! ls -d ashlar-mount-* || exit 1"#);
        let devices = Vec::from_iter(devices.split_whitespace());
        wait_until("the loop device is detached", LIMIT, || {
            let all = self.sh("losetup -nO NAME,BACK-MAJ:MIN");
            let mut all = all.lines().map(str::split_whitespace);
            (!all.any(|line| line.eq(devices.iter().copied()))).then_some(())
        });
    }
}

#[test]
fn files_that_only_the_journal_has_appear() {
    for (kind, size) in [("ext4", "32M"), ("xfs", "300M")] {
        let Some(world) = world() else { return };
        // The shutdown flushes the journal, and writes nothing else.
        world.sh(&format!(
            "truncate -s {size} live; mkfs.{kind} -q live
             unshare -m sh -ec 'mount -o loop live m; cp -r tree m; ln -s /etc/passwd m/link; sync m/tree/a m/tree/b
                                xfs_io -x -c \"shutdown -f\" m; cp live image; umount m
                                mount -o loop,ro,norecovery image m; test ! -e m/tree/a; umount m'"
        ));
        let (id, before) = (world.back_up().backup_id, world.objects(""));
        let mut mount = world.start(&format!("mount {id} m"));
        assert_eq!(mount.view["mounts"][0]["file_system"], kind);
        world.sh("diff -r tree m/tree; ! touch m/new || exit 1; mkdir n");
        world.sh("test -L m/link; ! cat m/link || exit 1");
        let devices = world.loop_devices("m");

        let mut second = world.start("mount --latest v n");
        world.sh("diff -r tree n/tree; umount n");
        assert!(second.wait().success(), "{}", second.log());
        assert!(mount.signal(Signal::TERM).success(), "{}", mount.log());
        assert_eq!(mount.log(), "");
        world.assert_clean(&devices);
        assert_eq!(world.objects(""), before);
    }
}

#[test]
fn the_partitions_of_a_disk_appear_as_directories() {
    for (label, primary, sector) in [("g", "", 512), ("g", "", 4096), ("o", "p\\n", 512)] {
        let Some(world) = world() else { return };
        let new = format!("n\\n{primary}\\n\\n+16M\\n");
        world.sh(&format!(
            "truncate -s 56M image; printf '{label}\\n{new}{new}{new}w\\n' | fdisk -b {sector} image
             mkfs.ext4 -q -b 4096 -d tree -E offset=$((1 << 20)) image 16M
             truncate -s 1M swap; mkswap swap; dd if=swap of=image bs=1M seek=17 conv=notrunc
             mkfs.ext4 -qF -b 4096 -E offset=$((33 << 20)) image 16M"
        ));
        world.back_up();
        let mut mount = world.start("mount --latest v m");
        assert_eq!(world.sh("ls m; cmp tree/a m/p1/a"), "p1\np3\n");
        assert!(mount.log().contains("partition 2: it holds swap"));
        let devices = world.loop_devices("m/p3");
        assert!(mount.signal(Signal::INT).success(), "{}", mount.log());
        world.assert_clean(&devices);

        world.fails("mount --latest v m --partition 2", 1, "it holds swap");
        world.fails("mount --latest v m --partition 4", 3, "no partition 4");
        let mut mount = world.start("mount --latest v m --partition 1");
        world.sh("cmp tree/a m/a");
        let devices = world.loop_devices("m");
        mount.signal(Signal::KILL);
        world.sh("umount m");
        world.assert_clean(&devices);
    }
}

#[test]
fn losses_open_files_and_failures_leave_nothing_behind() {
    let Some(world) = world() else { return };
    fs::write(world.path("image"), noise(1, 1 << 20)).unwrap();
    let id = world.back_up().backup_id;
    world.fails(&format!("mount {id} m"), 1, "no file system was found");
    world.fails(&format!("mount {id} tree"), 2, "it is not empty");
    world.fails(&format!("mount {id}"), 2, "expected `BACKUP DIRECTORY`");
    world.fails(&format!("mount {id} absent"), 2, "No such file");

    world.sh(
        "rm image; mkfs.ext4 -q -b 4096 -d tree image 32M; cp image whole
              truncate -s 16M image",
    );
    let id = world.back_up().backup_id;
    world.fails(&format!("mount {id} m"), 1, "mount failed");
    world.assert_clean("");

    // One block in the middle of the file gets a pack of its own, which is then lost.
    world.sh("mv whole image");
    world.back_up();
    let before = world.objects("packs");
    world.sh("block=$(debugfs -R 'bmap a 300' image)
              dd if=/dev/urandom of=image bs=4096 seek=$block count=1 conv=notrunc");
    let id = world.back_up().backup_id;
    let mut new = world.objects("packs");
    new.retain(|file| !before.contains(file));
    fs::remove_file(new.pop().unwrap()).unwrap();
    let mut mount = world.start(&format!("mount {id} m"));
    let error = fs::read(world.path("m/a")).unwrap_err();
    assert_eq!(error.raw_os_error(), Some(5));
    assert!(mount.log().contains("is missing"), "{}", mount.log());
    world.sh("cmp tree/b m/b; cmp -i 2M tree/a m/a");

    let (devices, open) = (world.loop_devices("m"), File::open(world.path("m/b")));
    assert!(mount.signal(Signal::TERM).success(), "{}", mount.log());
    assert!(mount.log().contains("still open"), "{}", mount.log());
    drop(open.unwrap());
    world.assert_clean(&devices);

    for pack in world.objects("packs") {
        fs::remove_file(pack).unwrap();
    }
    let output = world.command(&format!("mount {id} m")).output().unwrap();
    let shown = String::from_utf8_lossy(&output.stderr);
    let verdict = shown.split_once("cannot mount").unwrap().1;
    assert!(verdict.contains("is missing"), "{shown}");
}

#[test]
fn a_mount_that_is_killed_while_it_starts_leaves_nothing_behind() {
    let Some(world) = world() else { return };
    world.sh(
        r#"mkfs.ext4 -q -b 4096 -d tree image 32M; mkdir bin
           printf '#!/bin/sh\nshift 4; losetup -nO NAME,BACK-MAJ:MIN $1 >device; kill -9 $PPID' >bin/mount
           chmod +x bin/mount"#,
    );
    world.back_up();
    let mut mount = world.command("mount --latest v m");
    let path = std::env::var("PATH").unwrap();
    let path = format!("{}:{path}:/usr/sbin:/sbin", world.path("bin").display());
    assert_eq!(mount.env("PATH", path).status().unwrap().code(), None);
    wait_until("the image's removal", LIMIT, || {
        (!world.sh("ls").contains("ashlar-mount-")).then_some(())
    });
    world.assert_clean(&world.sh("grep /dev/loop device"));
}

#[test]
fn an_encrypted_volume_opens_with_its_secret_or_a_key_file() {
    if !Kernel::selected().is_installed() || !have(&["cryptsetup", "mkfs.ext4", "modprobe"]) {
        return;
    }
    let (world, wrapping_key) = (World::new(2, 1 << 20), format!("{}=", "A".repeat(43)));
    world.sh(&format!(
        r#"printf 'correct horse' >passphrase; truncate -s 20M image
           printf '{{"data":{{"wrappingKey":"%s"}}}}' $(printf {wrapping_key} | base64) >secret
           printf '{{"data":{{"passphrase":"%s"}}}}' $(printf 'not the key' | base64) >wrong
           cryptsetup luksFormat -q --type luks2 --sector-size 4096 --offset 8192 --pbkdf pbkdf2 \
               --luks2-metadata-size 16k --pbkdf-force-iterations 1000 image passphrase"#
    ));
    let network = Network::new(1);
    place("ashlar", world.directory.path());
    let mut node = Node::boot(&network, 1, world.directory.path());
    node.ok(
        "set -ex; modprobe -a dm-crypt xts loop fuse; cd /share; cp image /tmp/image
         mkdir /tmp/m /tmp/tree; seq 9999 >/tmp/tree/a
         cryptsetup open --key-file passphrase /tmp/image new
         mkfs.ext4 -q -d /tmp/tree /dev/mapper/new; cryptsetup close new; cp /tmp/image image",
        LIMIT,
    );
    let plain = world.back_up().backup_id;
    // The driver then replaces the passphrase with a wrapped key.
    let secrets = [
        ("wrappingKey".to_owned(), wrapping_key),
        ("previousPassphrase".to_owned(), "correct horse".to_owned()),
    ];
    let keys = Keys::parse(&Secrets::new(secrets.into()).unwrap()).unwrap();
    let image = world.path("image");
    let rotated = Box::pin(luks::rotate(&image, &keys));
    world.runtime.block_on(rotated).unwrap();
    let wrapped = world.back_up().backup_id;
    let script = format!(
        r#"set -ex; cd /share
           export ASHLAR_BACKUP_REPOSITORY=file:///share/repository ASHLAR_BACKUP_KEY_FILE=key
           clean() {{
               while losetup -a | grep . || ls /sys/block | grep dm-; do sleep 0.2; done
               test -z "$(grep -e /tmp/m -e ashlar /proc/mounts; ls /dev/mapper | grep backup)"
           }}
           refused() {{
               message=$1; shift
               if ./ashlar backup mount "$@" /tmp/m 2>/tmp/log; then exit 1; fi
               cat /tmp/log; grep "$message" /tmp/log; clean
           }}
           works() {{
               : >/tmp/out; ./ashlar backup mount "$@" /tmp/m >/tmp/out &
               until test -s /tmp/out; do kill -0 $!; sleep 0.2; done
               cmp /tmp/tree/a /tmp/m/a; kill $!; wait $!; clean
           }}
           refused 'pass --luks-secret' {plain}
           refused 'does not unlock' {wrapped} --luks-key-file passphrase
           refused 'wrapped by wrapping key' {wrapped} --luks-secret wrong
           mkdir /tmp/bin; printf '#!/bin/sh\nkill -9 $PPID' >/tmp/bin/mount; chmod +x /tmp/bin/mount
           PATH=/tmp/bin:$PATH ./ashlar backup mount {plain} --luks-key-file passphrase /tmp/m || test $? = 137
           while grep ashlar /proc/mounts; do sleep 0.2; done; clean
           works {plain} --luks-key-file passphrase
           works {wrapped} --luks-secret secret"#
    );
    node.ok(&script, LIMIT);
}
