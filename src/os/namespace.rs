//! The PID namespace of this process, which decides whether the daemon can tell its callers apart.

/// The machine's initial PID namespace, in which every process has an ID.
const INITIAL_PID_NAMESPACE: &str = "pid:[4026531836]";

/// Whether this process is in the initial PID namespace. In any other, FUSE reports callers from outside as process 0.
pub fn numbers_every_process() -> bool {
    std::fs::read_link("/proc/self/ns/pid")
        .map_or(true, |namespace| namespace.as_os_str() == INITIAL_PID_NAMESPACE)
}
