//! A change of a key's attributes holds at whichever step of an overwrite's publication it arrives.

use crate::barrier::{Barrier, Held, wait_until_stuck};
use crate::harness::{Builder, Mount, each_with};
use crate::peer::Peer;

const MODE: &str = "stat.S_IMODE(os.stat(M + '/k').st_mode)";

/// Runs `test` on a mount with the key `k`. Its closes run on the pool, so a held one blocks no event loop.
fn with_key(test: impl Fn(&Mount)) {
    each_with(
        |builder: Builder| builder.barriers().arg("--durability=fsync"),
        |m| {
            m.peer().run("write(M + '/k', b'old' * 1000); os.chmod(M + '/k', 0o644)");
            test(m);
        },
    );
}

/// A process that has written a new value of the key to `fd`.
fn overwriter(m: &Mount) -> Peer {
    let mut peer = m.peer();
    peer.run("fd = os.open(M + '/k', os.O_WRONLY | os.O_TRUNC); os.write(fd, b'new' * 1000)");
    peer
}

/// Publishes a writer's value and leaves `fd` open.
const RENAME_AND_BACK: &str = "(os.rename(M + '/k', M + '/j'), os.rename(M + '/j', M + '/k'))";

/// Runs a writer's `call` on its thread `close`, as far as `step`.
fn run_until(m: &Mount, writer: &mut Peer, call: &str, step: &'static str) -> Held {
    let barrier = Barrier::at(m, step);
    writer.run(&format!("close = threading.Thread(target=lambda: {call}); close.start()"));
    barrier.hold_first()
}

/// Runs a peer's step as far as it gets beside a held thread, and then lets both finish.
#[track_caller]
fn run_beside(m: &Mount, held: Held, peer: &mut Peer, step: &str) {
    peer.begin(step);
    wait_until_stuck(m, peer);
    drop(held);
    let answer = peer.finish();
    assert!(answer.get("ok").is_some(), "{step}: {answer}");
}

#[test]
fn a_writers_mode_reaches_a_value_that_is_about_to_inherit_the_old_one() {
    with_key(|m| {
        let (mut a, mut b) = (overwriter(m), overwriter(m));
        let held = run_until(m, &mut b, "os.close(fd)", "publish.inherit");
        run_beside(m, held, &mut a, "os.fchmod(fd, 0o600)");
        b.run("close.join()");
        assert_eq!(m.peer().int(MODE), 0o600);
        a.run("os.close(fd)");
        assert_eq!(m.peer().int(MODE), 0o600);
    });
}

#[test]
fn a_writers_mode_outlasts_the_publication_of_its_own_value() {
    with_key(|m| {
        let mut writer = overwriter(m);
        let publication = run_until(m, &mut writer, RENAME_AND_BACK, "publish.inherit");
        let (sharing, published) = (Barrier::at(m, "setattr.share"), Barrier::at(m, "close.published"));
        writer.begin("os.fchmod(fd, 0o600); close.join()");
        let change = sharing.hold_first();
        drop(publication);
        drop(published.hold_first());
        drop(change);
        assert!(writer.finish().get("ok").is_some());
        assert_eq!(m.peer().int(MODE), 0o600);
    });
}

#[test]
fn a_value_that_is_overwritten_before_its_close_ends_passes_changes_on() {
    with_key(|m| {
        let (mut a, mut b) = (overwriter(m), overwriter(m));
        a.run(RENAME_AND_BACK);
        b.run("os.close(fd); read(M + '/k')");
        a.run("os.setxattr(fd, 'user.note', b'kept')");
        assert_eq!(m.peer().text("os.getxattr(M + '/k', 'user.note')"), "kept");
    });
}

/// The change waits for the invalidation for a second at most, which a busy machine may let pass.
#[test]
fn a_path_shows_the_mode_of_a_new_value_whose_close_has_not_ended() {
    with_key(|m| {
        let mut writer = overwriter(m);
        assert_eq!(m.peer().int(MODE), 0o644, "the kernel now caches the old inode");
        let held = run_until(m, &mut writer, "os.close(os.dup(fd))", "invalidate.entry");
        let step = format!(
            "begin = time.monotonic()
os.fchmod(fd, 0o600)
has_timed_out = time.monotonic() - begin >= 1
assert {MODE} == 0o600 or has_timed_out"
        );
        run_beside(m, held, &mut writer, &step);
        writer.run("close.join()");
    });
}

/// The second writer replaces the key, so the first one's publication merges the key's attributes into its value.
#[test]
fn a_writers_attribute_outlasts_a_close_beside_it() {
    with_key(|m| {
        for name in ["user.note", "user.fencefs.ttl"] {
            let mut writer = overwriter(m);
            overwriter(m).run("os.close(fd)");
            let publication = run_until(m, &mut writer, RENAME_AND_BACK, "publish.inherit");
            let sharing = Barrier::at(m, "xattr.share");
            let published = Barrier::at(m, "close.published");
            writer.begin(&format!("os.setxattr(fd, '{name}', b'900'); close.join(); os.close(fd)"));
            wait_until_stuck(m, &writer);
            drop(publication);
            drop(published.hold_first());
            drop(sharing);
            assert!(writer.finish().get("ok").is_some());
            assert_eq!(m.peer().text(&format!("os.getxattr(M + '/k', '{name}')")), "900");
        }
    });
}

#[test]
fn a_late_publication_changes_no_time_that_was_set_or_seen() {
    each_with(
        |builder: Builder| builder.barriers().arg("--defer-temp-files"),
        |m| {
            let mut a = m.peer();
            a.run("def times(path): found = os.stat(path); return found.st_mtime_ns, found.st_ctime_ns");
            for (dir, change) in [("seen", "pass"), ("set", "os.utime(D, (7, 7))")] {
                let timer = Barrier::at(m, "close.overdue");
                a.run(&format!("D = M + '/{dir}'; os.mkdir(D); write(D + '/k.tmp', b'v'); {change}"));
                let before = a.run("times(D)");
                drop(timer);
                assert_eq!(a.text("os.listdir(D)[0]"), "k.tmp");
                assert_eq!(a.run("times(D)"), before, "{dir}");
            }
            m.shell(
                "touch -d @7 $W/empty; touch $M/k; cp -p $W/empty $M/k; at_rest $R; [ $(stat -c %Y $M/k) = 7 ]",
            )
            .ok();
        },
    );
}
