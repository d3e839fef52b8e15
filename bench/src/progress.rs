//! Progress output on standard error.

/// Prints a progress line, labeled with a scenario or another phase of the work.
#[allow(clippy::print_stderr, reason = "progress goes to standard error")]
pub(crate) fn log(label: &str, message: &str) {
    match crate::paired::side() {
        Some(side) => eprintln!("[{label}, {side} build] {message}"),
        None => eprintln!("[{label}] {message}"),
    }
}
