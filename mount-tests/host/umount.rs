//! Unmounting beside containers, and through umount(8).

use super::on_a_host;

#[test]
fn a_container_is_named_and_keeps_the_mount_but_a_propagated_copy_does_not() {
    on_a_host(
        r#"$F mount $S $R --supervise; namespace true; container $M
           fails 1 "in use by pid $! \(sleep\) in [^,]* at $W/volume \(stop" $F umount $R
           echo v > $M/k
           mkdir bound; mount --bind $M bound; $F umount bound
           holder=$!; $F umount $R --timeout 60s &
           status=0; timeout 2.5 tail -s 0.02 --pid $! -f /dev/null || status=$?; [ $status = 124 ]
           stop $holder; wait $!; flock -n $S/lock true"#,
    );
}

#[test]
fn a_signal_ends_the_mount_beside_a_container() {
    on_a_host(
        r#"$F mount -f $S $R --supervise & main=$!
           until [ -e $M ]; do sleep 0.02; done
           container $M; kill $main; wait $main; flock -n $S/lock true"#,
    );
}

#[test]
#[cfg(feature = "failpoints")]
fn the_helper_of_umount_waits_for_the_store_and_refuses_no_container() {
    on_a_host(
        r#"mkdir sbin; ln -s $F sbin/umount.fuse.fencefs; mount -t overlay -o lowerdir=$W/sbin:/sbin sbin /sbin
           FAILPOINT_BARRIERS=umount-$$ $F mount $S $R --supervise; echo v > $M/k
           fails 32 busy umount $R -c 3< $M/k
           python3 -uc "import signal, socket
barrier = socket.create_server('\0umount-$$/checkpoint.begin', family=socket.AF_UNIX); print()
held = barrier.accept(); print(); signal.pause()" >&5 & barrier=$!; read -rt 30 -u 5
           umount $R -c & read -rt 30 -u 5
           status=0; timeout 0.3 tail -s 0.02 --pid $! -f /dev/null || status=$?; [ $status = 124 ]
           stop $barrier; wait $!; umount disk
           mount -o loop img disk; $F mount $S $R; container $M
           fails 0 "still mounted for pid $! " umount $R -c"#,
    );
}

#[test]
fn an_unmount_waits_for_the_supervisor_which_keeps_the_drive_busy() {
    on_a_host(
        r#"$F mount $S $R --supervise; echo v > $M/k; supervisor=$(awk '/^PPid/ { print $2 }' /proc/$(cat $S/lock)/status)
           trap "kill -CONT $supervisor || true" EXIT; kill -STOP $supervisor
           $F umount $R & flock $S/lock true
           status=0; timeout 0.3 tail -s 0.02 --pid $! -f /dev/null || status=$?; [ $status = 124 ]
           kill -CONT $supervisor; wait $!; umount disk"#,
    );
}
