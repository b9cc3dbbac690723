//! The file `proven`, which has each tenant's checksums over the records that are known to be its own.

use hashbrown::HashMap;

use super::cursor::Cursor;
use crate::key::{Epoch, Tenant};

const MAGIC: &[u8; 16] = b"FENCEFS-PROVEN1\n";

/// The checksum of each group of a tenant's records.
pub type GroupSums = HashMap<u16, u64>;

pub fn encode<'a>(tenants: impl Iterator<Item = (&'a Tenant, Epoch, GroupSums)>) -> Vec<u8> {
    let mut bytes = MAGIC.to_vec();
    for (tenant, epoch, sums) in tenants {
        let name = tenant.as_str().as_bytes();
        bytes.push(name.len() as u8);
        bytes.extend(name);
        bytes.extend(epoch.0.to_le_bytes());
        bytes.extend((sums.len() as u32).to_le_bytes());
        for (group, sum) in sums {
            bytes.extend(group.to_le_bytes());
            bytes.extend(sum.to_le_bytes());
        }
    }
    bytes
}

/// Returns `None` if the file is truncated or has another format.
pub fn decode(bytes: &[u8]) -> Option<HashMap<(Tenant, Epoch), GroupSums>> {
    let mut rest = bytes.strip_prefix(MAGIC)?;
    let mut found = HashMap::new();
    while !rest.is_empty() {
        let [length] = rest.take_array()?;
        let tenant = Tenant::new(rest.take_bytes(length.into())?).ok()?;
        let epoch = Epoch(rest.take_u64()?);
        let count = rest.take_u32()?;
        let sums = (0..count).map(|_| Some((rest.take_u16()?, rest.take_u64()?))).collect::<Option<_>>()?;
        found.insert((tenant, epoch), sums);
    }
    Some(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_stop_leaves_is_read_whole_or_not_at_all() {
        let bytes = b"FENCEFS-PROVEN1\n\x01a\x03\0\0\0\0\0\0\0\x01\0\0\0\x07\0\x09\0\0\0\0\0\0\0";
        let tenant = Tenant::new(b"a").unwrap();
        let sums = GroupSums::from([(7, 9)]);
        assert_eq!(encode([(&tenant, Epoch(3), sums.clone())].into_iter()), bytes);
        assert_eq!(decode(bytes), Some([((tenant, Epoch(3)), sums)].into()));
        for cut in MAGIC.len() + 1..bytes.len() {
            assert!(decode(&bytes[..cut]).is_none(), "{cut}");
        }
    }
}
