//! Journal lines that wait for the journal's next write. Adding one takes no system call, yet it survives a daemon's crash.
//!
//! They have a copy in a mapped page of the journal's file: the offset at which they belong, their length, and their
//! bytes.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::atomic::Ordering::Release;

use crate::os::shared_words::SharedAtomicMapping;

const WORD_BYTES: usize = size_of::<u64>();
const PAGE_BYTES: usize = 4096;
/// The offset, in the inode journal's file, of the page that buffers lines which are not appended yet.
pub(in crate::fuse) const LINE_BUFFER_PAGE_OFFSET: u64 = JOURNAL_BUFFER_PAGE_END_OFFSET - PAGE_BYTES as u64;
pub(super) const JOURNAL_BUFFER_PAGE_END_OFFSET: u64 = 8 << 20;
/// How many bytes of lines fit in the page, after its offset and length.
const MAX_POSTPONED_TEXT_BYTES: usize = PAGE_BYTES - 2 * WORD_BYTES;

/// The inode journal's lines that are buffered in a mapped page, until the next write appends them to the file.
#[derive(Debug)]
pub(super) struct PostponedJournalLines {
    text: String,
    /// `None` if the file cannot be mapped. Nothing is postponed then.
    shared: Option<SharedAtomicMapping>,
}

impl PostponedJournalLines {
    pub(super) fn new(file: &File) -> Self {
        let shared = SharedAtomicMapping::map(file, JOURNAL_BUFFER_PAGE_END_OFFSET)
            .inspect_err(|e| log::debug!("{e}"))
            .ok();
        PostponedJournalLines { text: String::new(), shared }
    }

    /// Adds `lines` to the postponed text, which belongs at `offset` in the file. Returns `false` if they do not fit.
    pub(super) fn push(&mut self, offset: u64, lines: &str) -> bool {
        let page = self
            .shared
            .as_ref()
            .map(|shared| &shared.words()[LINE_BUFFER_PAGE_OFFSET as usize / WORD_BYTES..]);
        let Some([shared_offset, shared_length, words @ ..]) = page else { return false };
        if self.text.len() + lines.len() > MAX_POSTPONED_TEXT_BYTES {
            return false;
        }
        if self.text.is_empty() {
            shared_length.store(0, Release);
            shared_offset.store(offset, Release);
        }
        let whole_words = self.text.len() / WORD_BYTES;
        self.text.push_str(lines);
        for (word, chunk) in words.iter().zip(self.text.as_bytes().chunks(WORD_BYTES)).skip(whole_words) {
            let mut bytes = [0; WORD_BYTES];
            bytes[..chunk.len()].copy_from_slice(chunk);
            word.store(u64::from_ne_bytes(bytes), Release);
        }
        shared_length.store(self.text.len() as u64, Release);
        true
    }

    /// Takes the postponed lines, for the caller to write. Their copy in the page stays valid until the file contains them.
    pub(super) fn take(&mut self) -> String {
        std::mem::take(&mut self.text)
    }
}

/// The lines that an earlier daemon has postponed and never written to the file.
pub(super) fn read_earlier_daemons_unwritten_lines(file: &File) -> std::io::Result<String> {
    let file_bytes = file.metadata()?.len();
    if file_bytes < JOURNAL_BUFFER_PAGE_END_OFFSET {
        return Ok(String::new());
    }
    let mut page = [0; PAGE_BYTES];
    file.read_exact_at(&mut page, LINE_BUFFER_PAGE_OFFSET)?;
    let bytes = page_bytes_past_file_end(&page, file_bytes).unwrap_or_default();
    Ok(String::from_utf8_lossy(bytes).into_owned())
}

/// The journal text in `page` that is not in the file yet. `None` if the page's offset is invalid, as from older daemons.
fn page_bytes_past_file_end(page: &[u8], file_bytes: u64) -> Option<&[u8]> {
    let (offset, rest) = page.split_first_chunk()?;
    let (length, bytes) = rest.split_first_chunk()?;
    let written_bytes = file_bytes.checked_sub(u64::from_ne_bytes(*offset))?;
    bytes.get(usize::try_from(written_bytes).ok()?..usize::try_from(u64::from_ne_bytes(*length)).ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_and_the_copy_give_all_lines_wherever_a_write_ends() {
        let file = tempfile::tempfile().unwrap();
        let mut postponed = PostponedJournalLines::new(&file);
        let mut offset = JOURNAL_BUFFER_PAGE_END_OFFSET;
        for lines in [["t 1/2f 12\n", "t 1/2f\n"], ["t 3\n", ""]] {
            assert!(lines.iter().all(|line| postponed.push(offset, line)));
            let text = postponed.take();
            for written in 0..=text.len() {
                file.write_all_at(&text.as_bytes()[..written], offset).unwrap();
                assert_eq!(read_earlier_daemons_unwritten_lines(&file).unwrap(), lines.concat()[written..]);
            }
            offset += text.len() as u64;
        }
        assert!(
            postponed.push(offset, &"a".repeat(MAX_POSTPONED_TEXT_BYTES)) && !postponed.push(offset, "b")
        );
        assert_eq!(
            read_earlier_daemons_unwritten_lines(&file).unwrap(),
            "a".repeat(MAX_POSTPONED_TEXT_BYTES)
        );
    }

    #[test]
    fn the_text_of_an_older_daemon_is_not_taken_for_a_copy() {
        let file = tempfile::tempfile().unwrap();
        file.write_all_at("x 1\n".repeat(PAGE_BYTES).as_bytes(), LINE_BUFFER_PAGE_OFFSET).unwrap();
        assert_eq!(read_earlier_daemons_unwritten_lines(&file).unwrap(), "");
    }
}
