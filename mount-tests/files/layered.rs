//! A put that writes one temporary file in several opens, as UCM does for the layers of a model.

use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::FileExt;
use std::time::Duration;

use rustix::fs::{CWD, RenameFlags, XattrFlags, renameat_with, setxattr};
use rustix::process::{Signal, kill_process};

use crate::harness::{Builder, Mount, can_mount, each, each_with, wait_for_end, wait_until};
use crate::machine::{can_hand_over, has_linux};

const PART_BYTES: usize = 8192;

fn open(m: &Mount, key: &str) -> File {
    File::options().write(true).create(true).truncate(false).open(m.key(format!("{key}.tmp"))).unwrap()
}

fn write_layer(m: &Mount, key: &str, layer: u8) {
    open(m, key).write_all_at(&[layer + 1; PART_BYTES], u64::from(layer) * PART_BYTES as u64).unwrap();
}

fn append(m: &Mount, key: &str) {
    let mut file = File::options().append(true).create(true).open(m.key(format!("{key}.tmp"))).unwrap();
    file.write_all(b"part").unwrap();
}

fn rename(m: &Mount, key: &str) -> Result<(), ErrorKind> {
    fs::rename(m.key(format!("{key}.tmp")), m.key(key)).map_err(|e| e.kind())
}

fn kill_daemon(m: &Mount) {
    let killed = m.pid();
    kill_process(killed, Signal::KILL).unwrap();
    wait_for_end(killed);
    assert!(wait_until(Duration::from_secs(60), || fs::read(m.mnt.join(".fencefs/status")).is_ok()));
}

/// Runs puts of several shapes, whose first parts `lose` takes.
fn check_puts_around(m: &mut Mount, lose: impl Fn(&mut Mount)) {
    write_layer(m, "forwards", 0);
    write_layer(m, "backwards", 1);
    append(m, "appended");
    write_layer(m, "restarted", 0);
    lose(m);
    write_layer(m, "forwards", 1);
    write_layer(m, "backwards", 0);
    append(m, "appended");
    for key in ["forwards", "backwards", "appended"] {
        assert_eq!(rename(m, key), Err(ErrorKind::NotFound), "{key}");
        assert!(!m.key(key).exists() && !m.key(format!("{key}.tmp")).exists(), "{key}");
    }

    fs::write(m.key("restarted.tmp"), "whole").unwrap();
    assert_eq!(rename(m, "restarted"), Ok(()));
    write_layer(m, "sparse", 3);
    assert_eq!(rename(m, "sparse"), Ok(()));
    write_layer(m, "forwards", 0);
    write_layer(m, "forwards", 1);
    assert_eq!(rename(m, "forwards"), Ok(()));
    assert_eq!(fs::read(m.key("forwards")).unwrap(), [[1; PART_BYTES], [2; PART_BYTES]].concat());
}

#[test]
fn a_put_that_spans_a_removal_is_not_published() {
    each(|m| check_puts_around(m, |m| m.control("remove-all tenant=default wait=60s").0.unwrap()));
}

/// The fail point keeps the timer from discarding the first file, which it does within 0.1 s.
#[cfg(feature = "failpoints")]
#[test]
fn a_put_that_starts_over_right_after_a_removal_succeeds() {
    each_with(
        |b| b.arg("--defer-temp-files").env("FAILPOINTS", "close.overdue=sleep(2000)"),
        |m| {
            write_layer(m, "key", 0);
            m.control("remove-all tenant=default wait=60s").0.unwrap();
            fs::write(m.key("key.tmp"), "whole").unwrap();
            assert_eq!(rename(m, "key"), Ok(()));
            assert_eq!(fs::read(m.key("key")).unwrap(), b"whole");
        },
    );
}

/// The fail points let the timer discard the removed file in the middle of the rename of the newer one.
#[cfg(feature = "failpoints")]
#[test]
fn a_rename_ignores_a_removed_file_that_is_discarded_meanwhile() {
    each_with(
        |b| {
            b.arg("--defer-temp-files")
                .env("FAILPOINTS", "close.overdue=sleep(700);rename.chosen=sleep(1000)")
        },
        |m| {
            write_layer(m, "spanning", 0);
            m.control("remove-all tenant=default wait=60s").0.unwrap();
            write_layer(m, "spanning", 1);
            assert_eq!(rename(m, "spanning"), Err(ErrorKind::NotFound));
            assert!(!m.key("spanning").exists());

            write_layer(m, "restarted", 0);
            m.control("remove-all tenant=default wait=60s").0.unwrap();
            fs::write(m.key("restarted.tmp"), "whole").unwrap();
            assert_eq!(rename(m, "restarted"), Ok(()));
        },
    );
}

#[test]
fn a_put_whose_first_part_was_evicted_is_not_published() {
    let evict_all = |m: &mut Mount| {
        m.wait_for_rest();
        assert!(wait_until(Duration::from_secs(60), || {
            m.control("evict to=0").0.unwrap();
            m.status_number("keys") == 0
        }));
        m.wait_for_rest();
    };
    each(|m| check_puts_around(m, evict_all));
}

#[cfg(feature = "failpoints")]
#[test]
fn a_put_whose_first_part_was_lost_in_a_crash_is_not_published() {
    if can_hand_over() {
        each_with(
            |b| b.arg("--supervise").arg("--defer-temp-files").env("FAILPOINTS", "close.overdue=pause"),
            |m| {
                check_puts_around(m, |m| {
                    // These puts make the daemon write its journal anew.
                    for _ in 0..1500 {
                        write_layer(m, "other", 0);
                        rename(m, "other").unwrap();
                    }
                    kill_daemon(m);
                    kill_daemon(m);
                });
            },
        );
    }
}

#[test]
fn a_crash_refuses_only_the_files_whose_writers_it_interrupted() {
    if can_hand_over() {
        each_with(
            |b| b.arg("--supervise"),
            |m| {
                let keys = ["sparse", "interrupted"];
                for layer in [0, 1] {
                    keys.iter().for_each(|key| write_layer(m, key, layer));
                }
                m.wait_for_rest();
                let unwritten = [open(m, "interrupted"), open(m, "new")];
                unwritten[1].write_all_at(&[1; PART_BYTES], 0).unwrap();
                // A child that closes its copies of the descriptors ends no open.
                unwritten.iter().for_each(|file| drop(file.try_clone()));
                kill_daemon(m);
                drop(unwritten);
                let keys = ["sparse", "interrupted", "new"];
                keys.iter().for_each(|key| write_layer(m, key, 3));
                // The file has no hole that would show the loss.
                write_layer(m, "interrupted", 2);
                let refused = Err(ErrorKind::NotFound);
                assert_eq!(keys.map(|key| rename(m, key)), [Ok(()), refused, refused]);
            },
        );
    }
}

#[test]
fn a_put_that_began_as_an_unnamed_file_is_followed_from_its_link() {
    if !has_linux(6, 1) {
        return;
    }
    each(|m| {
        let mut peer = m.peer();
        peer.run("fd = os.open(M, os.O_TMPFILE | os.O_WRONLY); os.write(fd, b'first')");
        peer.run("os.link(f'/proc/self/fd/{fd}', M + '/key.tmp', src_dir_fd=fd); os.close(fd)");
        m.control("remove-all tenant=default wait=60s").0.unwrap();
        write_layer(m, "key", 1);
        assert_eq!(rename(m, "key"), Err(ErrorKind::NotFound));
    });
}

#[test]
fn a_put_is_refused_however_its_first_part_came_and_its_next_part_comes() {
    each(|m| {
        write_layer(m, "left", 0);
        m.remount();
        write_layer(m, "left", 0);
        write_layer(m, "claimed", 0);
        let unfinished = open(m, "open");
        m.control("remove-all tenant=default wait=60s").0.unwrap();
        drop(unfinished);
        write_layer(m, "left", 1);
        File::create_new(m.key("claimed.tmp")).unwrap().write_all(b"second writer").unwrap();
        // This part leaves no hole.
        open(m, "open").write_all_at(b"part", 4).unwrap();
        assert_eq!(["left", "claimed", "open"].map(|key| rename(m, key)), [Err(ErrorKind::NotFound); 3]);
    });
}

#[test]
fn a_put_goes_on_after_an_unmount() {
    each(|m| {
        let keys = ["resumed", "untouched"];
        keys.iter().for_each(|key| write_layer(m, key, 0));
        m.remount();
        write_layer(m, "resumed", 1);
        assert_eq!(keys.map(|key| rename(m, key)), [Ok(()); 2]);
        assert_eq!(fs::read(m.key("resumed")).unwrap(), [[1; PART_BYTES], [2; PART_BYTES]].concat());
    });
}

#[test]
fn a_file_from_before_a_restart_of_the_host_is_renamed() {
    each(|m| {
        let keys = ["appended", "untouched", "removed"];
        append(m, "removed");
        m.control("remove-all tenant=default wait=60s").0.unwrap();
        keys[..2].iter().for_each(|key| append(m, key));
        m.umount();
        let saved = fs::read_to_string(m.store.join("puts")).unwrap();
        fs::write(m.store.join("puts"), format!("another-boot{saved}")).unwrap();
        m.mount();
        ["appended", "removed"].iter().for_each(|key| append(m, key));
        assert_eq!(keys.map(|key| rename(m, key)), [Ok(()); 3]);
    });
}

#[test]
fn a_put_that_spans_a_removal_and_an_unmount_is_not_published() {
    each(|m| {
        check_puts_around(m, |m| {
            m.control("remove-all tenant=default wait=60s").0.unwrap();
            m.remount();
            m.remount();
        })
    });
}

#[test]
fn a_put_that_spans_a_removal_and_the_death_of_the_mount_is_not_published() {
    each_with(Builder::unsupervised, |m| {
        check_puts_around(m, |m| {
            m.control("remove-all tenant=default wait=60s").0.unwrap();
            m.kill();
            m.mount();
        })
    });
}

#[test]
fn after_a_crash_a_file_that_the_list_has_missed_is_refused() {
    each_with(Builder::unsupervised, |m| {
        let keys = ["resumed", "pinned", "restarted", "untouched"];
        keys.iter().for_each(|key| write_layer(m, key, 0));
        m.wait_for_rest();
        setxattr(m.key("pinned.tmp"), "user.fencefs.pin", b"1", XattrFlags::empty()).unwrap();
        m.kill();
        let _may_be_missing = fs::remove_file(m.store.join("puts"));
        m.mount();
        fs::write(m.key("restarted.tmp"), [1; PART_BYTES]).unwrap();
        keys[..3].iter().for_each(|key| write_layer(m, key, 1));
        let refused = Err(ErrorKind::NotFound);
        assert_eq!(keys.map(|key| rename(m, key)), [refused, refused, Ok(()), refused]);
        let left = ["resumed.tmp", "pinned.tmp", "untouched.tmp"].map(|key| m.key(key).exists());
        assert_eq!(left, [false, true, true]);
    });
}

/// The fail point lets the timer publish the file under its temporary name during the rename.
#[cfg(feature = "failpoints")]
#[test]
fn a_refused_rename_deletes_a_file_that_is_being_published() {
    each_with(
        |b| b.arg("--defer-temp-files").env("FAILPOINTS", "rename.refused=sleep(300)"),
        |m| {
            write_layer(m, "key", 0);
            m.control("remove-all tenant=default wait=60s").0.unwrap();
            m.wait_for_rest();
            write_layer(m, "key", 1);
            assert_eq!(rename(m, "key"), Err(ErrorKind::NotFound));
            m.wait_for_rest();
            assert_eq!(fs::read_dir(m.key("")).unwrap().count(), 0);
        },
    );
}

#[test]
fn a_loss_counts_after_an_unmount() {
    each(|m| {
        write_layer(m, "key", 0);
        drop(open(m, "empty"));
        m.control("remove-all tenant=default wait=60s").0.unwrap();
        write_layer(m, "key", 1);
        drop(open(m, "empty"));
        m.remount();
        write_layer(m, "empty", 1);
        assert_eq!(["key", "empty"].map(|key| rename(m, key)), [Err(ErrorKind::NotFound); 2]);
    });
}

#[test]
fn a_node_is_followed_from_its_creation_and_a_link_is_never_refused() {
    each(|m| {
        std::os::unix::fs::symlink("target", m.key("link.tmp")).unwrap();
        m.remount();
        m.peer().run("os.mknod(M + '/node.tmp'); os.mknod(M + '/lost.tmp')");
        write_layer(m, "node", 0);
        assert_eq!(["link", "node"].map(|key| rename(m, key)), [Ok(()); 2]);
        m.control("remove-all tenant=default wait=60s").0.unwrap();
        write_layer(m, "lost", 1);
        assert_eq!(rename(m, "lost"), Err(ErrorKind::NotFound));
    });
}

#[test]
fn a_plain_tenant_renames_a_file_that_is_made_anew_after_a_removal() {
    each(|m| {
        setxattr(m.key(""), "user.fencefs.writes", b"plain", XattrFlags::empty()).unwrap();
        append(m, "key");
        m.control("remove-all tenant=default wait=60s").0.unwrap();
        append(m, "key");
        assert_eq!(rename(m, "key"), Ok(()));
    });
}

#[test]
fn a_claim_with_o_excl_hides_no_loss() {
    each(|m| {
        let unfinished = open(m, "key");
        m.control("remove-all tenant=default wait=60s").0.unwrap();
        drop(unfinished);
        File::create_new(m.key("key.tmp")).unwrap().write_all(b"second writer").unwrap();
        assert_eq!(rename(m, "key"), Err(ErrorKind::NotFound));
    });
}

/// The deep directory makes a thousand files fill the list.
#[test]
fn a_tenant_that_overflows_the_list_costs_only_its_own_renames() {
    let Some(m) = can_mount().then(|| Builder::new().arg("--supervise").mount()) else { return };
    write_layer(&m, "lost", 0);
    m.control("remove-all tenant=default wait=60s").0.unwrap();
    let deep = format!("../busy/{}", "d/".repeat(1000));
    fs::create_dir_all(m.key(&deep)).unwrap();
    write_layer(&m, "../busy/forgotten", 0);
    let mut peer = m.peer();
    peer.run(&format!("os.chdir(M + '/{deep}')"));
    peer.run("for n in range(1100): write(f'{n}.tmp', b'x')");
    drop(peer);
    m.control("remove-all tenant=busy wait=60s").0.unwrap();
    if can_hand_over() {
        kill_daemon(&m);
    }
    let keys = ["lost", "new", "../busy/forgotten"];
    keys.iter().for_each(|key| write_layer(&m, key, 1));
    let refused = Err(ErrorKind::NotFound);
    assert_eq!(keys.map(|key| rename(&m, key)), [refused, Ok(()), refused]);
}

#[test]
fn a_writer_that_unlinks_its_temporary_file_has_lost_nothing() {
    each(|m| {
        write_layer(m, "key", 0);
        fs::remove_file(m.key("key.tmp")).unwrap();
        write_layer(m, "key", 2);
        assert_eq!(rename(m, "key"), Ok(()));
    });
}

#[test]
fn a_put_follows_the_rename_of_a_directory_above_it() {
    each(|m| {
        let mkdirs = |dirs: &[&str]| dirs.iter().for_each(|dir| fs::create_dir_all(m.key(dir)).unwrap());
        let remove_all = || m.control("remove-all tenant=default wait=60s").0.unwrap();
        mkdirs(&["a/d", "full/d", "x"]);
        for key in ["a/d/lost-before", "a/d/lost-after", "x/exchanged"] {
            write_layer(m, key, 0);
        }
        remove_all();
        mkdirs(&["a/d", "full/d", "x", "y"]);
        write_layer(m, "a/d/lost-before", 1);
        write_layer(m, "x/exchanged", 1);
        write_layer(m, "a/d/whole", 0);
        write_layer(m, "a/d/lost-later", 0);
        assert_eq!(fs::rename(m.key("a"), m.key("full")).unwrap_err().kind(), ErrorKind::DirectoryNotEmpty);
        fs::rename(m.key("a"), m.key("b")).unwrap();
        renameat_with(CWD, m.key("x"), CWD, m.key("y"), RenameFlags::EXCHANGE).unwrap();
        mkdirs(&["a/d"]);
        // The last three have lost nothing, although a file of their name has.
        let keys = ["b/d/lost-after", "b/d/whole", "a/d/lost-after", "full/d/lost-after", "x/exchanged"];
        for key in keys {
            write_layer(m, key, 2);
        }
        let refused = Err(ErrorKind::NotFound);
        assert_eq!(keys.map(|key| rename(m, key)), [refused, Ok(()), Ok(()), Ok(()), Ok(())]);
        assert_eq!(["b/d/lost-before", "y/exchanged"].map(|key| rename(m, key)), [refused; 2]);
        remove_all();
        mkdirs(&["b/d"]);
        write_layer(m, "b/d/lost-later", 1);
        assert_eq!(rename(m, "b/d/lost-later"), refused);
    });
}

#[test]
fn a_whole_file_is_not_refused_for_its_namesake_in_another_directory() {
    each(|m| {
        let mkdirs = || ["a", "b"].iter().for_each(|dir| fs::create_dir_all(m.key(dir)).unwrap());
        mkdirs();
        write_layer(m, "a/key", 0);
        m.control("remove-all tenant=default wait=60s").0.unwrap();
        mkdirs();
        ["a/key", "b/key"].iter().for_each(|key| write_layer(m, key, 1));
        m.wait_for_rest();
        fs::rename(m.key("a"), m.key("b")).unwrap_err();
        renameat_with(CWD, m.key("a"), CWD, m.key("b"), RenameFlags::EXCHANGE).unwrap();
        assert_eq!(["a/key", "b/key"].map(|key| rename(m, key)), [Ok(()), Err(ErrorKind::NotFound)]);
    });
}

#[cfg(feature = "failpoints")]
#[test]
fn a_put_follows_a_rename_that_a_crash_has_interrupted() {
    if can_hand_over() {
        each_with(
            |b| b.arg("--supervise").env("FAILPOINTS", "rename.unnoted=return(kill)"),
            |m| {
                fs::create_dir(m.key("a")).unwrap();
                write_layer(m, "a/key", 0);
                assert_eq!(m.peer().error("os.rename(M + '/a', M + '/b')"), "ECONNABORTED");
                assert!(wait_until(Duration::from_secs(60), || m.key("b/key.tmp").exists()));
                m.control("remove-all tenant=default wait=60s").0.unwrap();
                fs::create_dir_all(m.key("b")).unwrap();
                write_layer(m, "b/key", 1);
                assert_eq!(rename(m, "b/key"), Err(ErrorKind::NotFound));
            },
        );
    }
}

#[test]
fn the_next_daemon_knows_the_puts_of_a_renamed_directory() {
    if can_hand_over() {
        each_with(
            |b| b.arg("--supervise"),
            |m| {
                fs::create_dir(m.key("a")).unwrap();
                write_layer(m, "a/key", 0);
                fs::rename(m.key("a"), m.key("b")).unwrap();
                kill_daemon(m);
                m.control("remove-all tenant=default wait=60s").0.unwrap();
                for dir in ["a", "b"] {
                    fs::create_dir_all(m.key(dir)).unwrap();
                    write_layer(m, &format!("{dir}/key"), 1);
                }
                assert_eq!(["a/key", "b/key"].map(|key| rename(m, key)), [Ok(()), Err(ErrorKind::NotFound)]);
            },
        );
    }
}

/// In a test build, a sync on the event loop ends the daemon.
#[test]
fn a_later_part_that_outgrows_the_quota_is_refused_beside_the_event_loop() {
    let builder = Builder::new().size("4MiB").arg("--durability=fsync").arg("--passthrough=off");
    let Some(m) = can_mount().then(|| builder.mount()) else { return };
    write_layer(&m, "key", 0);
    let refusal = open(&m, "key").write_all_at(&vec![1; 8 << 20], PART_BYTES as u64).unwrap_err();
    assert_eq!(refusal.kind(), ErrorKind::StorageFull);
}
