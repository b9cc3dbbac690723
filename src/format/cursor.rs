//! Reads little-endian numbers and runs of bytes from the front of a slice. Each read gives `None` if too little is left.

pub(crate) trait Cursor<'a> {
    fn take_bytes(&mut self, count: usize) -> Option<&'a [u8]>;

    fn take_array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.take_bytes(N)?.try_into().ok()
    }

    fn take_u16(&mut self) -> Option<u16> {
        self.take_array().map(u16::from_le_bytes)
    }

    fn take_u32(&mut self) -> Option<u32> {
        self.take_array().map(u32::from_le_bytes)
    }

    fn take_u64(&mut self) -> Option<u64> {
        self.take_array().map(u64::from_le_bytes)
    }
}

impl<'a> Cursor<'a> for &'a [u8] {
    fn take_bytes(&mut self, count: usize) -> Option<&'a [u8]> {
        self.split_off(..count)
    }
}
