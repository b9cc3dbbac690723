//! Tests that a tenant's declared limits, which its usage does not fit yet, are applied as soon as it does.

use super::room::{KIB, VALUE, of_size};
use super::*;
use crate::config::{DeclaredSettings, TenantDeclaration, TenantsFile};

fn declaring_quota(kib: u64) -> TenantsFile {
    let settings = DeclaredSettings { quota_bytes: Some(Some(kib * KIB)), ..DeclaredSettings::default() };
    let declared = TenantDeclaration { tenant: tenant("default"), settings, line: 1, limits_line: 1 };
    TenantsFile { path: "tenants.toml".into(), text: String::new(), tenants: vec![declared] }
}

fn quota_after_retry(store: &Store) -> Option<u64> {
    let _keeper_rests = store.keeper.keeper_rounds.lock();
    store.tenants.retry_unapplied_limits();
    store.tree.tenant_limits(&tenant("default")).unwrap().quota_bytes
}

#[test]
fn a_misfit_goes_on_after_a_crash_unless_the_file_was_edited_meanwhile() {
    for (kib_in_file, expected) in [(32, Some(32 * KIB)), (3, None)] {
        let mut bench = of_size(1000);
        bench.attributes.set_pinned(put(&bench, b"k", &VALUE).unwrap(), true).unwrap();
        bench.tenants.apply_tenants_file(&declaring_quota(32), &|_, _| {}).unwrap();
        bench.reopen();
        bench.tenants.remember_declarations(&declaring_quota(kib_in_file));
        assert_eq!(quota_after_retry(&bench), None);
        bench.namespace.unlink(default_dir(&bench), b"k").unwrap();
        assert_eq!(quota_after_retry(&bench), expected);
    }
}

#[test]
fn a_misfit_applies_only_once() {
    let mut bench = of_size(1000);
    let id = put(&bench, b"k", &VALUE).unwrap();
    bench.attributes.set_retention(id, 3600).unwrap();
    bench.tenants.apply_tenants_file(&declaring_quota(32), &|_, _| {}).unwrap();
    bench.attributes.set_retention(id, 0).unwrap();
    assert_eq!(quota_after_retry(&bench), Some(32 * KIB));
    assert_eq!(bench.errors.unapplied_limits_reason(&tenant("default")), None);
    bench.set_tenant_quota(&tenant("default"), None).unwrap();
    assert_eq!(quota_after_retry(&bench), None);
    bench.reopen();
    bench.tenants.remember_declarations(&declaring_quota(32));
    assert_eq!(quota_after_retry(&bench), None);
}
