//! `ashlar backup serve`, with qemu-img, libnbd and e2fsck as its clients.

use ashlar_tests::e2e::{NbdClient, free_address, have};

use super::*;

#[test]
fn qemu_img_and_e2fsck_agree_with_a_restore() {
    if !have(&["qemu-img", "nbdcopy", "nbdinfo", "mkfs.ext4", "e2fsck"]) {
        return;
    }
    for format in [1, 2] {
        let world = World::new(format, 1 << 20);
        world.sh(
            "mkdir tree; head -c 3M /dev/urandom >tree/a; seq 99999 >tree/b
                  mkfs.ext4 -q -d tree image 32M",
        );
        let id = world.back_up().backup_id;
        world.sh("echo new >tree/c; debugfs -w -R 'write tree/c c' image");
        let newer = world.back_up().backup_id;
        let restore = format!("restore {newer} --file restored");
        assert!(world.command(&restore).output().unwrap().status.success());

        let mut server = world.start(&format!("serve {newer} --socket nbd.sock"));
        let uri = server.view["uri"].as_str().unwrap();
        world.sh(&format!(
            "test $(stat -c %a nbd.sock) = 600; nbdinfo --is read-only '{uri}'
             qemu-img compare -f raw -F raw restored '{uri}'
             nbdinfo --map '{uri}' | grep hole,zero
             nbdcopy '{uri}' copy; cmp copy image; e2fsck -fn copy"
        ));
        world.fails(&format!("serve {id} --socket nbd.sock"), 1, "in use");
        server.signal(Signal::KILL);

        let mut server = world.start(&format!("serve {id} --socket nbd.sock"));
        world.sh("nbdcopy 'nbd+unix:///v?socket=nbd.sock' old; ! cmp old image || exit 1");
        assert!(server.signal(Signal::INT).success());
        assert!(!world.path("nbd.sock").exists());
    }
}

#[test]
fn a_lost_block_is_an_io_error_with_a_message() {
    let (world, image) = (World::new(2, 1 << 20), noise(1, 1 << 20));
    fs::write(world.path("image"), &image).unwrap();
    world.back_up();
    flip(&world.objects("packs").pop().unwrap());
    let mut server = world.start("serve --latest v --socket nbd.sock");
    let mut client = NbdClient::connect_unix(&world.path("nbd.sock"), "v").unwrap();
    let last = image.len() - 4096;
    let code = |error: std::io::Error| error.raw_os_error();
    assert_eq!(client.read(last as u64, 512).map_err(code), Err(Some(5)));
    assert_eq!(client.write(0, &[1; 4096]).map_err(code), Err(Some(1)));
    assert!(client.read(0, last).unwrap() == image[..last]);
    let message = format!("cannot read 512 bytes at offset {last} of the backup: packs/");
    assert!(server.log().contains(&message), "{}", server.log());
    assert!(server.signal(Signal::TERM).success());

    world.fails("serve --latest v --socket key", 1, "in use");
    world.fails("serve ffff --socket nbd.sock", 3, "not found");
    world.fails("serve --latest v --listen 0.0.0.0:0", 2, "authentication");
    if have(&["nbdinfo"]) {
        let address = free_address();
        let mut server = world.start(&format!("serve --latest v --listen {address}"));
        assert_eq!(
            world.sh(&format!("nbdinfo --size nbd://{address}")),
            "1048576\n"
        );
        assert!(server.signal(Signal::HUP).success());
    }
}
