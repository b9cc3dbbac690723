//! Iterates over the fields of a protobuf message in a file. A field of bytes is only located, until the caller reads it.
//! The file is untrusted, so a length that reaches beyond the message's end is refused.

use std::fs;
use std::io;
use std::os::unix::fs::FileExt;

use super::malformed::Malformed;
use super::wire;

/// Highest field number that protobuf has.
const MAX_FIELD_NUMBER: u64 = (1 << 29) - 1;

/// A range of bytes in a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Span {
    /// The offset of its first byte in the file.
    pub offset: u64,
    /// Its length. `offset + bytes` is never beyond the end of the file.
    pub bytes: u64,
}

impl Span {
    /// The offset just after the last byte.
    pub fn end(self) -> u64 {
        self.offset + self.bytes
    }
}

/// Why the parsing of a message has stopped early.
#[derive(Debug)]
pub(super) enum ParseFailure {
    Io(io::Error),
    Malformed(Malformed),
}

impl From<Malformed> for ParseFailure {
    fn from(why: Malformed) -> Self {
        ParseFailure::Malformed(why)
    }
}

/// Splits a [`ParseFailure`] into two results: the outer error is a failed read, and the inner one a malformed message.
pub(super) fn split_io_error_from_malformed<T>(
    end: Result<T, ParseFailure>,
) -> io::Result<Result<T, Malformed>> {
    match end {
        Ok(found) => Ok(Ok(found)),
        Err(ParseFailure::Malformed(why)) => Ok(Err(why)),
        Err(ParseFailure::Io(e)) => Err(e),
    }
}

pub(super) type ReadAt<'a> = &'a dyn Fn(&mut [u8], u64) -> io::Result<usize>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FieldContent {
    Number(u64),
    /// The position of a length-delimited content: bytes, a text or a message.
    Bytes(Span),
    /// A number of four or eight bytes, which is skipped.
    Fixed,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct ProtobufField {
    pub(super) number: u32,
    pub(super) content: FieldContent,
    at: u64,
    wire_type: u8,
}

impl ProtobufField {
    /// The error for a field that is unknown, or that has an unexpected wire type.
    pub(super) fn wire_type_error(self) -> ParseFailure {
        Malformed::WireType { at: self.at, field: self.number, wire_type: self.wire_type }.into()
    }

    /// The position of the field's bytes. Fails if the field is not length-delimited.
    pub(super) fn require_byte_span(self) -> Result<Span, ParseFailure> {
        if let FieldContent::Bytes(span) = self.content { Ok(span) } else { Err(self.wire_type_error()) }
    }

    /// The integer that the field holds. Fails if the field is not a varint.
    pub(super) fn require_varint(self) -> Result<u64, ParseFailure> {
        if let FieldContent::Number(number) = self.content { Ok(number) } else { Err(self.wire_type_error()) }
    }
}

/// One pass over the fields of a message. `WINDOW` bytes are read at once.
pub(super) struct FieldReader<'a, const WINDOW: usize> {
    read: ReadAt<'a>,
    end: u64,
    /// The offset of the next byte. INVARIANT: at most `end`.
    at: u64,
    /// The offset of the current field.
    field_at: u64,
    window: [u8; WINDOW],
    window_at: u64,
    window_bytes: usize,
}

impl<'a, const WINDOW: usize> FieldReader<'a, WINDOW> {
    /// A reader for the message that occupies the range `message` of the source that `read` reads.
    pub(super) fn new(read: ReadAt<'a>, message: Span) -> Self {
        let at = message.offset;
        let window = [0; WINDOW];
        FieldReader { read, end: message.end(), at, field_at: at, window, window_at: 0, window_bytes: 0 }
    }

    pub(super) fn next(&mut self) -> Result<Option<ProtobufField>, ParseFailure> {
        if self.at >= self.end {
            return Ok(None);
        }
        self.field_at = self.at;
        let (number, wire_type) = self.tag()?;
        let content = match wire_type {
            wire::VARINT => FieldContent::Number(self.varint()?),
            wire::FIXED64 => self.skip(8).map(|_| FieldContent::Fixed)?,
            wire::LENGTH_DELIMITED => {
                let bytes = self.varint()?;
                FieldContent::Bytes(self.skip(bytes)?)
            }
            wire::FIXED32 => self.skip(4).map(|_| FieldContent::Fixed)?,
            _ => return Err(Malformed::WireType { at: self.field_at, field: number, wire_type }.into()),
        };
        Ok(Some(ProtobufField { number, content, at: self.field_at, wire_type }))
    }

    fn truncation_error(&self) -> ParseFailure {
        Malformed::Cut { at: self.field_at }.into()
    }

    fn tag(&mut self) -> Result<(u32, u8), ParseFailure> {
        let tag = self.varint()?;
        match tag >> 3 {
            number @ 1..=MAX_FIELD_NUMBER => Ok((number as u32, (tag & 7) as u8)),
            _ => Err(Malformed::FieldNumber { at: self.field_at }.into()),
        }
    }

    /// Reads a varint. Like protobuf, it accepts padding with zero groups, up to ten bytes in all.
    fn varint(&mut self) -> Result<u64, ParseFailure> {
        let mut value = 0;
        let mut shift = 0;
        loop {
            let byte = self.byte()?;
            if shift == 63 && byte > 1 {
                return Err(Malformed::Varint { at: self.field_at }.into());
            }
            value |= u64::from(byte & 0x7f) << shift;
            if byte & 0x80 == 0 {
                return Ok(value);
            }
            shift += 7;
        }
    }

    fn skip(&mut self, bytes: u64) -> Result<Span, ParseFailure> {
        if bytes > self.end - self.at {
            return Err(self.truncation_error());
        }
        let span = Span { offset: self.at, bytes };
        self.at += bytes;
        Ok(span)
    }

    fn byte(&mut self) -> Result<u8, ParseFailure> {
        let span = self.skip(1)?;
        if self.buffered_bytes_of(span).is_none() {
            self.window_bytes =
                read_retrying_eintr(self.read, &mut self.window, span.offset).map_err(ParseFailure::Io)?;
            self.window_at = span.offset;
        }
        // The file may be shorter now than it was when the walk began.
        self.buffered_bytes_of(span).map(|found| found[0]).ok_or_else(|| self.truncation_error())
    }

    /// The bytes of a span, when the window holds them all.
    fn buffered_bytes_of(&self, span: Span) -> Option<&[u8]> {
        let start = usize::try_from(span.offset.checked_sub(self.window_at)?).ok()?;
        let end = start.checked_add(usize::try_from(span.bytes).ok()?)?;
        self.window[..self.window_bytes].get(start..end)
    }

    /// Reads a field's bytes into memory. Only a key could be long, so a longer field is refused as one.
    pub(super) fn read(&self, span: Span) -> Result<Vec<u8>, ParseFailure> {
        const MAX_FIELD_BYTES: u64 = 64 << 10;
        if span.bytes > MAX_FIELD_BYTES {
            return Err(Malformed::KeyTooLong { bytes: span.bytes }.into());
        }
        if let Some(known) = self.buffered_bytes_of(span) {
            return Ok(known.to_vec());
        }
        let mut bytes = vec![0; span.bytes as usize];
        match fill_buffer_from_source(self.read, &mut bytes, span.offset).map_err(ParseFailure::Io)? {
            true => Ok(bytes),
            false => Err(Malformed::Cut { at: span.offset }.into()),
        }
    }
}

/// Like pread(2) on a slice: copies the bytes from offset `at` into `buf`, and returns their number.
pub(super) fn pread_from_slice(bytes: &[u8], buf: &mut [u8], at: u64) -> usize {
    let rest = usize::try_from(at).ok().and_then(|at| bytes.get(at..)).unwrap_or(&[]);
    let n = rest.len().min(buf.len());
    buf[..n].copy_from_slice(&rest[..n]);
    n
}

/// Fills `buf` from offset `at`. Returns false if the source ends first.
pub(super) fn fill_buffer_from_source(read: ReadAt<'_>, buf: &mut [u8], at: u64) -> io::Result<bool> {
    let mut done = 0;
    while done < buf.len() {
        match read_retrying_eintr(read, &mut buf[done..], at + done as u64)? {
            0 => return Ok(false),
            n => done += n,
        }
    }
    Ok(true)
}

/// Fills `buf` from offset `at` of a file. Returns false if the file ends first.
pub(super) fn fill_buffer_from_file(file: &fs::File, buf: &mut [u8], at: u64) -> io::Result<bool> {
    fill_buffer_from_source(&|buf, at| file.read_at(buf, at), buf, at)
}

/// Makes one read, which it repeats after EINTR. Returns 0 at the end of the file.
fn read_retrying_eintr(read: ReadAt<'_>, buf: &mut [u8], at: u64) -> io::Result<usize> {
    loop {
        match read(buf, at) {
            Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
            result => return result,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The varint at the start of `bytes`, and how many bytes were taken.
    fn take(bytes: &[u8]) -> (Result<u64, Malformed>, usize) {
        let read = |buf: &mut [u8], at| Ok(pread_from_slice(bytes, buf, at));
        let mut reader = FieldReader::<4>::new(&read, Span { offset: 0, bytes: bytes.len() as u64 });
        (split_io_error_from_malformed(reader.varint()).unwrap(), reader.at as usize)
    }

    #[test]
    fn varints_come_back() {
        let edges = (0..64).flat_map(|bit| [(1_u64 << bit) - 1, 1 << bit]).chain([u64::MAX]);
        for value in edges {
            let mut bytes = Vec::new();
            wire::put_varint(&mut bytes, value);
            assert!(bytes.len() <= wire::MAX_VARINT_BYTES);
            assert_eq!(take(&bytes), (Ok(value), bytes.len()));
        }
    }

    #[test]
    fn padding_is_taken_and_overflow_is_not() {
        let overflow = Err(Malformed::Varint { at: 0 });
        let cut = Err(Malformed::Cut { at: 0 });
        assert_eq!(take(&[0x85, 0x00]), (Ok(5), 2));
        assert_eq!(take(b"\x85\x80\x80\x80\x80\x80\x80\x80\x80\x00"), (Ok(5), 10));
        assert_eq!(take(b"\x85\x80\x80\x80\x80\x80\x80\x80\x80\x80"), (overflow, 10));
        assert_eq!(take(b"\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01"), (Ok(u64::MAX), 10));
        assert_eq!(take(b"\xff\xff\xff\xff\xff\xff\xff\xff\xff\x02"), (overflow, 10));
        assert_eq!(take(&[0x80; 3]), (cut, 3));
        assert_eq!(take(&[]), (cut, 0));
    }
}
