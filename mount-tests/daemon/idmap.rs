//! `--allow-idmap`: containers with a user namespace, and the daemon's own access checks when requests name no user.

use crate::harness::{BINARY, Builder, Mount, can_mount};
use crate::machine::{can_hand_over, has_linux};

/// Shell functions. `pod SOURCE SCRIPT` runs a script as root of a container, in an idmapped mount of SOURCE. `as USER GROUP SCRIPT`
/// runs one as another user. The tenant `a` is a volume with an fsGroup.
const PRELUDE: &str = r#"
    pod() { python3 $W/container.py $1 $W/volume bash -euxc "$2"; }
    as() { setpriv --reuid $1 --regid $1 --groups $2 bash -euxc "$3"; }
    denied() { refused "^(cat: |.*echo: |.*/control: ).*(Permission denied|not permitted)" "$@"; }
    ask() { echo "$2" > $1/.fencefs/control; }
    export -f as denied ask
    chmod 755 $W/..; mkdir -p $W/volume; install -d -m 2770 -g 20001 $R/a; cd /"#;

fn run(m: &Mount, script: &str) {
    std::fs::write(m.scratch.join("container.py"), include_str!("idmap_container.py")).unwrap();
    m.shell(&format!("{PRELUDE}\n{script}")).ok();
}

fn can_map() -> bool {
    can_mount() && has_linux(6, 16)
}

#[test]
fn a_container_has_its_own_users_in_its_volume() {
    if !can_map() {
        return;
    }
    let m = Builder::new().arg("--allow-idmap").mount();
    run(
        &m,
        r#"pod $R/a 'as 10001 20001 "umask 077; mkdir own; echo old > own/tmp; mv own/tmp own/k; echo new > own/k; ln -s k own/link"
                     as 10001 20001 "grep -x new own/link; grep -x new .fencefs/by-key/own%2Fk; echo v > .fencefs/by-key/own%2Fj"
                     as 10001 20001 "chmod 644 own/k"
                     as 10002 20001 "denied cat own/k; denied cat .fencefs/by-key/own%2Fk"
                     as 10002 20001 "denied unshare -Ur cat .fencefs/by-key/own%2Fk"
                     # A mount table that a user has made is not trusted for a mapping.
                     as 10001 20001 "denied unshare -Urm cat .fencefs/by-key/own%2Fk"
                     grep -x new .fencefs/by-key/own%2Fk
                     echo v > of-root; chown 5:6 of-root; [ $(stat -c %u:%g own/k) = 10001:20001 ]'
           [ "$(stat -c %u:%g $R/a/{own,own/k,own/j,own/link,of-root} | uniq | xargs)" = "10001:20001 5:6" ]
           pod $R/a 'denied ask . "quota bytes=1G"; as 10003 7 "denied ask . remove-all\ tenant=a"; [ -e of-root ]
                     as 10002 20001 "exec 3<> .fencefs/control; echo remove-all tenant=a >&3; head -n 1 <&3 | grep generation"'
           while [ -e $R/a/of-root ]; do sleep 0.05; done
           # The close in an execve carries out a line without its newline.
           export UNFINISHED='open F, ">", ".fencefs/control"; syswrite F, "remove-all tenant=a"; exec "true"'
           pod $R/a 'echo v > k; as 10002 20001 "perl -e \"\$UNFINISHED\""'
           while [ -e $R/a/k ]; do sleep 0.05; done
           # Root of a container does not administer the store, even with all of it as its volume.
           pod $R 'ask . status; denied ask . "quota tenant=a bytes=1G"'"#,
    );
}

#[test]
fn users_of_the_host_keep_their_rights_and_gain_none() {
    if !can_map() {
        return;
    }
    let m = Builder::new().arg("--allow-idmap").mount();
    run(
        &m,
        r#"ask $R "quota tenant=a bytes=1M"
           as 1000 20001 'umask 077; mkdir $R/a/own; echo v > $R/a/own/k; cat $R/a/.fencefs/by-key/own%2Fk; chmod 644 $R/a/own/k'
           [ $(stat -c %u:%g $R/a/own/k) = 1000:20001 ]
           for wrapper in "" "unshare -Ur" "unshare -Urm"; do
               as 1001 20001 "$wrapper bash -euc 'ask $R status; denied ask $R \"quota tenant=a bytes=2M\"; denied cat $R/a/.fencefs/by-key/own%2Fk'"
               as 1001 7 "$wrapper bash -euc 'denied ask $R \"remove-all tenant=a\"'"
           done
           install -m 4777 /dev/null $R/a/set-id
           echo root >> $R/a/set-id; [ -u $R/a/set-id ]
           as 1001 20001 'echo user >> $R/a/set-id'; [ ! -u $R/a/set-id ]
           as 1001 20001 'ask $R "remove-all tenant=a"'"#,
    );
}

#[test]
fn a_take_over_keeps_the_choice_of_the_first_daemon() {
    if !can_hand_over() {
        return;
    }
    if !can_map() {
        return;
    }
    let mut m = Builder::new().arg("--supervise").arg("--allow-idmap").mount();
    run(&m, &format!("{BINARY} mount --supervise --take-over $S $R"));
    m.find_again();
    run(
        &m,
        r#"pod $R/a 'mkdir -m 700 d; echo v > .fencefs/by-key/d%2Fk'; ask $R "quota tenant=a bytes=1M" "#,
    );
}

#[test]
fn without_the_option_no_mount_is_idmapped() {
    if can_map() {
        run(&Builder::new().mount(), "refused 'Invalid argument' pod $R/a true");
    }
}
