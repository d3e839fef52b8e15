//! Progress output on standard error.

/// Prints a progress line, labeled with a scenario or another phase of the work.
#[allow(clippy::print_stderr, reason = "progress goes to standard error")]
pub(crate) fn log(label: &str, message: &str) {
    let line = match crate::paired::side() {
        Some(side) => format!("[{label}, {side} build] {message}\n"),
        None => format!("[{label}] {message}\n"),
    };
    // One write keeps the lines of a paired run's sides apart.
    eprint!("{line}");
}
