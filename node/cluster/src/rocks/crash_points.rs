//! Crash points between disk operations. Tests inspect the disk at each one; in other builds they
//! are no-ops.

/// Does nothing outside tests.
#[cfg(not(any(test, feature = "test-util")))]
pub fn passed(_: &'static str) {}

#[cfg(any(test, feature = "test-util"))]
pub use self::watched::{passed, watch};

#[cfg(any(test, feature = "test-util"))]
mod watched {
    use std::cell::RefCell;

    type Watcher = Box<dyn FnMut(&'static str)>;

    thread_local! {
        static WATCHER: RefCell<Option<Watcher>> = const { RefCell::new(None) };
    }

    /// Calls this thread's watcher, if any.
    pub fn passed(step: &'static str) {
        WATCHER.with_borrow_mut(|watcher| {
            if let Some(watcher) = watcher {
                watcher(step);
            }
        });
    }

    /// Calls `watcher` at each crash point that `run` reaches on this thread.
    pub fn watch<T>(watcher: impl FnMut(&'static str) + 'static, run: impl FnOnce() -> T) -> T {
        WATCHER.set(Some(Box::new(watcher)));
        let result = run();
        WATCHER.set(None);
        result
    }
}
