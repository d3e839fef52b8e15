//! The progress of a measurement, on standard error.

/// Prints a line about a row, or about another part of the work.
#[allow(clippy::print_stderr, reason = "progress goes to standard error")]
pub(crate) fn log(label: &str, message: &str) {
    eprintln!("[{label}] {message}");
}
