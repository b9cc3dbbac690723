//! The memory that this process uses, and how much it may use.

use std::fs::read_to_string;
use std::path::{Path, PathBuf};

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct MemoryLimit {
    pub(crate) bytes: u64,
    /// The file in /proc or in the cgroup filesystem from which the limit was read.
    pub(crate) source: PathBuf,
}

/// The value of a line like `MemTotal:  1024 kB`, in bytes.
fn read_kib_field_as_bytes(file: &Path, name: &str) -> Option<u64> {
    let text = read_to_string(file).ok()?;
    let kib = text.lines().find_map(|line| line.strip_prefix(name)?.strip_suffix("kB"))?;
    kib.trim().parse::<u64>().ok()?.checked_mul(1024)
}

/// The resident bytes of this process that no file backs.
pub(crate) fn anonymous_bytes() -> Option<u64> {
    read_kib_field_as_bytes(Path::new("/proc/self/status"), "RssAnon:")
}

/// The bytes of the machine's memory that programs can have without swapping.
pub(crate) fn available_bytes() -> Option<u64> {
    read_kib_field_as_bytes(Path::new("/proc/meminfo"), "MemAvailable:")
}

/// Returns the heap's free pages to the kernel. By itself glibc returns only those at the end of a heap.
#[cfg(target_env = "gnu")]
#[expect(unsafe_code, reason = "only the C library has this call")]
pub(crate) fn release_free_pages() {
    // SAFETY: the call takes a number, may be made from any thread, and touches no memory that is in use.
    unsafe { libc::malloc_trim(0) };
}

/// Does nothing, since only glibc has malloc_trim(3).
#[cfg(not(target_env = "gnu"))]
pub(crate) fn release_free_pages() {}

/// Sets the parameters of glibc's allocator (mallopt(3)). Call it before other threads start.
pub(crate) fn tune_allocator() {
    #[cfg(target_env = "gnu")]
    for (parameter, value) in [
        // Fastbins collect small blocks without limit. Merging them took a second after 10 million keys were removed.
        (libc::M_MXFAST, 0),
        // fuser gives each event loop a zeroed buffer of just over 16 MiB, of which requests use little. A mapping takes
        // memory only where it is used, but glibc would switch to the heap once it had freed one such buffer.
        (libc::M_MMAP_THRESHOLD, 16 << 20),
        // Twice the mmap threshold, which is the ratio that glibc itself would choose.
        (libc::M_TRIM_THRESHOLD, 32 << 20),
        // Each arena grows to its own peak, and other arenas cannot use what it frees. glibc would make eight for each processor.
        (libc::M_ARENA_MAX, std::thread::available_parallelism().map_or(1, |count| count.get() as i32)),
    ] {
        #[expect(unsafe_code, reason = "only the C library has this call")]
        // SAFETY: the call takes two numbers, and touches no memory that is in use.
        unsafe {
            libc::mallopt(parameter, value);
        }
    }
}

/// The lowest of the machine's memory and the limits of this process's cgroup and its ancestors.
pub(crate) fn limit() -> Option<MemoryLimit> {
    limit_from_proc_and_cgroups(Path::new("/"), "self")
}

/// The [`limit`] of another process.
pub(crate) fn limit_of(pid: u32) -> Option<MemoryLimit> {
    limit_from_proc_and_cgroups(Path::new("/"), &pid.to_string())
}

fn limit_from_proc_and_cgroups(root: &Path, process: &str) -> Option<MemoryLimit> {
    let source = root.join("proc/meminfo");
    let mut limits = Vec::from_iter(
        read_kib_field_as_bytes(&source, "MemTotal:").map(|bytes| MemoryLimit { bytes, source }),
    );
    // A line is `ID:CONTROLLERS:PATH`, and names no controller in version 2 (cgroups(7)).
    for line in read_to_string(root.join(format!("proc/{process}/cgroup"))).unwrap_or_default().lines() {
        let Some((controllers, path)) = line.split_once(':').and_then(|(_, rest)| rest.split_once(":/"))
        else {
            continue;
        };
        let (top, files): (_, &[&str]) = match controllers {
            "" => ("sys/fs/cgroup", &["memory.max", "memory.high"]),
            "memory" => ("sys/fs/cgroup/memory", &["memory.limit_in_bytes"]),
            _ => continue,
        };
        let groups = Path::new(path).ancestors().map(|group| root.join(top).join(group));
        for source in groups.flat_map(|group| files.iter().map(move |file| group.join(file))) {
            // Without a limit the file holds the word `max`, which does not parse.
            let bytes = read_to_string(&source).ok().and_then(|text| text.trim().parse().ok());
            limits.extend(bytes.map(|bytes| MemoryLimit { bytes, source }));
        }
    }
    limits.into_iter().min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_limit_of_the_machine_and_the_cgroups_counts() {
        let root = tempfile::tempdir().unwrap();
        let limit_with = |file: &str, text: &str| {
            let path = root.path().join(file);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(&path, text).unwrap();
            limit_from_proc_and_cgroups(root.path(), "self").map(|limit| (limit.bytes, limit.source == path))
        };
        assert_eq!(limit_with("proc/self/cgroup", "5:memory:/old\n0::/pod/a\n"), None);
        assert_eq!(
            limit_with("proc/meminfo", "MemTotal:       1000 kB\nMemFree: 1 kB\n"),
            Some((1_024_000, true))
        );
        assert_eq!(limit_with("sys/fs/cgroup/pod/a/memory.max", "max\n"), Some((1_024_000, false)));
        assert_eq!(limit_with("sys/fs/cgroup/pod/b/memory.max", "1\n"), Some((1_024_000, false)));
        assert_eq!(limit_with("sys/fs/cgroup/pod/memory.max", "9000\n"), Some((9000, true)));
        assert_eq!(limit_with("sys/fs/cgroup/pod/a/memory.high", "8000\n"), Some((8000, true)));
        assert_eq!(limit_with("sys/fs/cgroup/memory/memory.limit_in_bytes", "7000\n"), Some((7000, true)));
        assert!(anonymous_bytes().unwrap() < limit().unwrap().bytes);
    }
}
