//! Paths of a tenant that are not proven to be its own: a tenant's removal refuses, a global one sets them aside.

use std::fs;
use std::path::PathBuf;

use crate::harness::{BINARY, Mount, each};
use crate::removal::{
    Bystander, Control, assert_counters_equal_the_disk, assert_empty, record_of, remove, requests,
    two_tenants,
};

/// What may stand in A's directory without being A's: a name, how it is planted (`D` is A's epoch directory, `H` a
/// shard of it, `B` a record of B), and its path below `D`.
const STRANGERS: [(&str, &str, &str); 7] = [
    ("a file that is no record", "echo n > $H/notes.txt", "{shard}/notes.txt"),
    (
        "a record name without its attribute",
        "echo n > $H/0123456789abcdef0123456789abcdef",
        "{shard}/0123456789abcdef0123456789abcdef",
    ),
    ("another tenant's record", "mkdir -p $D/${P%/*}; cp -a $B $D/$P", "{foreign}"),
    (
        "a symbolic link",
        "ln -s $W/outside $H/fedcba9876543210fedcba9876543210",
        "{shard}/fedcba9876543210fedcba9876543210",
    ),
    ("a fifo", "mkfifo $H/fifo", "{shard}/fifo"),
    ("a directory that is no shard", "mkdir $D/zz; echo n > $D/zz/f", "zz"),
    ("a link in the place of a shard", "ln -s $W/outdir $D/zz", "zz"),
];

struct Planted {
    at: PathBuf,
}

/// Plants a stranger below A.
#[track_caller]
fn plant(m: &Mount, (what, script, path): (&str, &str, &str)) -> Planted {
    eprintln!("{what}");
    let (ours, foreign) = (record_of(m, "a/k1"), record_of(m, "b/k1"));
    let shard = ours.parent().unwrap().to_owned();
    let epoch = shard.parent().unwrap().parent().unwrap().to_owned();
    let below = foreign.strip_prefix(m.store.join("data/t/b/0")).unwrap().to_owned();
    m.shell(&format!(
        "D={} H={} B={} P={}
         mkdir -p $W/outdir; echo outside > $W/outside; echo in > $W/outdir/f\n{script}",
        epoch.display(),
        shard.display(),
        foreign.display(),
        below.display()
    ))
    .ok();
    let path = path
        .replace("{shard}", shard.strip_prefix(&epoch).unwrap().to_str().unwrap())
        .replace("{foreign}", below.to_str().unwrap());
    Planted { at: epoch.join(path) }
}

/// RFC matrix: "Current backend receives tenant-local cleanup". Invariant: "If the backend cannot prove tenant
/// ownership for every affected path, tenant-local cleanup is explicitly unsupported". Acceptance: "never degrades
/// into a global wipe".
#[test]
fn a_tenant_removal_with_a_stranger_is_unsupported_before_anything_changes() {
    each(|m| {
        two_tenants(m);
        let b = Bystander::look(m);
        for stranger in STRANGERS {
            let planted = plant(m, stranger);
            let (before, listed) = (m.holdings(), requests(m));
            for words in ["tenant=a", "tenant=a id=stranger"] {
                let (errno, reply) = Control::open(m).refused(&format!("remove-all {words}"));
                assert_eq!(errno, libc::EOPNOTSUPP, "{reply}");
                assert_eq!(reply["code"], "UNSUPPORTED_TENANT_LOCAL_CLEANUP", "{reply}");
            }
            // Neither keys nor generations nor requests.
            m.shell("diff -r --no-dereference $W/copy-a $R/a; echo x > $R/a/write; rm $R/a/write").ok();
            assert_eq!(requests(m), listed);
            for same in ["generation", "pending_requests", "keys", "used_bytes", "tenants"] {
                assert_eq!(m.holdings()[same], before[same], "{same}");
            }
            b.assert_untouched(m);
            assert!(planted.at.symlink_metadata().is_ok(), "the stranger stays");
            fs::rename(&planted.at, m.scratch.join("taken-away")).unwrap();
            m.shell("rm -rf $W/taken-away; [ $(cat $W/outside) = outside ]; [ $(cat $W/outdir/f) = in ]")
                .ok();
        }
        // The stranger away, it works.
        remove(m, "tenant=a id=stranger");
        assert_empty(m, "a");
        b.assert_untouched(m);
        assert_counters_equal_the_disk(m);
    });
}

/// A record that was set aside is its tenant's all the same: whoever clears the tenant wants the value off the disk.
#[test]
fn a_removal_takes_what_was_set_aside_of_its_scope() {
    each(|m| {
        two_tenants(m);
        // What was just written may still be settled by its last close.
        m.remount();
        let set_aside = || fs::read_dir(m.store.join("data/.quarantine")).unwrap().count();
        for (key, damage) in [("a/k1", None), ("a/k2", Some("cut")), ("b/k1", None)] {
            let record = record_of(m, key);
            match damage {
                None => rustix::fs::removexattr(&record, "user.fencefs").unwrap(),
                Some(_) => fs::OpenOptions::new().write(true).open(&record).unwrap().set_len(7).unwrap(),
            }
            let e = fs::read(m.mnt.join(key)).expect_err(key);
            assert_eq!(e.raw_os_error(), Some(libc::ENOENT), "{key}");
        }
        assert_eq!(set_aside(), 3);
        remove(m, "tenant=a");
        assert_eq!(set_aside(), 1, "the other tenant's is no business of this removal");
        remove(m, "scope=global");
        assert_eq!(set_aside(), 0);
        // Of this one nobody can tell whose it is.
        let nobodys = m.store.join("data/.quarantine/a.0123456789abcdef0123456789abcdef.7");
        fs::write(&nobodys, "n").unwrap();
        remove(m, "tenant=a");
        assert!(nobodys.exists());
        let told = m.status()["last_error"].as_str().unwrap_or_default().to_owned();
        assert!(told.contains("a.0123456789abcdef0123456789abcdef.7 is left"), "{told}");
    });
}

/// RFC matrix: "Absolute, traversal, symlink, or out-of-root path" and "Unrelated managed-root sibling".
#[test]
fn a_global_removal_keeps_strangers_aside_and_follows_no_link() {
    each(|m| {
        two_tenants(m);
        for stranger in STRANGERS.iter().filter(|(what, ..)| !what.contains("in the place of a shard")) {
            plant(m, *stranger);
        }
        m.shell("ln -s $W/outdir $S/data/t/linked; ln -s /etc $S/data/t/a/1etc").ok();
        remove(m, "scope=global");
        assert_empty(m, "b");
        assert_empty(m, "default");
        let listed: Vec<_> = fs::read_dir(m.mnt.join("a")).unwrap().collect();
        assert!(listed.is_empty(), "{listed:?}");
        m.shell(
            "[ $(cat $W/outside) = outside ]; [ $(cat $W/outdir/f) = in ]; [ -e /etc/passwd ]
             [ $(find $S/data/.quarantine -type p | wc -l) = 1 ]
             [ $(find $S/data/.quarantine -type l | wc -l) -ge 1 ]
             grep -rqx n $S/data/.quarantine
             find $S/data/.quarantine -type f -exec cmp -s {} $W/copy-b/k1 \\; -print | grep -q .
             echo new > $R/a/k1; [ $(cat $R/a/k1) = new ]",
        )
        .ok();
        assert_counters_equal_the_disk(m);
        m.remount();
        m.shell("[ $(cat $R/a/k1) = new ]; [ \"$(ls $R/a)\" = k1 ]; grep -rqx n $S/data/.quarantine").ok();
        assert_counters_equal_the_disk(m);
        // What was set aside is in nobody's way.
        remove(m, "tenant=a");
        assert_empty(m, "a");
    });
}

/// RFC matrix: "Absolute, traversal, symlink, or out-of-root path": names that would lead out.
#[test]
fn names_that_lead_out_are_no_tenants() {
    each(|m| {
        two_tenants(m);
        let b = Bystander::look(m);
        for name in ["..", ".", "/", "/etc", "../b", "a/../b", "b/k1", ".staging", ".trash", "a*", ""] {
            let (errno, reply) = Control::open(m).refused(&format!("remove-all tenant={name}"));
            assert_eq!(errno, libc::EINVAL, "{name}: {reply}");
        }
        b.assert_untouched(m);
        m.shell("diff -r --no-dereference $W/copy-a $R/a").ok();
        assert_eq!(m.status_number("generation"), 0);
    });
}

#[test]
fn a_stranger_beside_the_epochs_refuses_a_tenant_removal() {
    each(|m| {
        two_tenants(m);
        m.shell("echo n > $S/data/t/a/notes").ok();
        let (errno, reply) = Control::open(m).refused("remove-all tenant=a");
        assert_eq!(errno, libc::EOPNOTSUPP, "{reply}");
        m.shell(
            "grep -qx n $S/data/t/a/notes; for t in a b; do diff -r --no-dereference $W/copy-$t $R/$t; done",
        )
        .ok();
    });
}

/// A foreign file may be a record that was damaged while no daemon ran, and still hold its value.
#[test]
fn each_removal_names_what_it_could_not_prove() {
    each(|m| {
        m.shell(&format!("mkdir $R/a; echo x > $S/data/t/a/0/foreign; {BINARY} remove-all $R --global")).ok();
        let is_named = |m: &Mount| m.status()["last_error"].to_string().contains(".quarantine/a.stranger.");
        assert!(is_named(m), "{}", m.status());
        m.remount();
        let said = m.shell(&format!("{BINARY} remove-all $R --tenant a")).ok();
        assert!(
            said.contains("left in the quarantine: 1 file ") && said.contains("data/.quarantine/a.*"),
            "{said}"
        );
        for words in ["scope=global id=x", "scope=global id=x wait=60s"] {
            let mut control = Control::open(m);
            control.ask(&format!("remove-all {words}"));
            assert_eq!(control.line()["quarantined"][0]["files"], 1, "{words}");
        }
        let of_another = Control::at(&m.keys()).ask("query id=x");
        assert_eq!(of_another["quarantined"], serde_json::json!([]));
        assert!(is_named(m), "{}", m.status());
    });
}

#[test]
fn a_logical_removal_deletes_a_damaged_record_that_the_daemon_wrote() {
    each(|m| {
        m.shell(&format!(
            "mkdir $R/a; echo secret > $R/a/k; setfattr -n user.fencefs -v junk $S/$(getfattr --only-values -n user.fencefs.path $R/a/k)
             {BINARY} remove-all $R --tenant a --logical"
        ))
        .ok();
        let is_empty = |dir: &str| fs::read_dir(m.store.join(dir)).unwrap().next().is_none();
        m.wait_for_rest();
        assert!(is_empty("data/.trash"));
        assert!(is_empty("data/.quarantine"));
    });
}
