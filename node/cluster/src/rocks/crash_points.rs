//! Steps on disk between which a crash may happen. Tests look at the disk after each step; other builds do nothing
//! here.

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

    /// Calls the watcher of this thread, if there is one.
    pub fn passed(step: &'static str) {
        WATCHER.with_borrow_mut(|watcher| {
            if let Some(watcher) = watcher {
                watcher(step);
            }
        });
    }

    /// Calls `watcher` after each step that `run` takes in this thread.
    pub fn watch<T>(watcher: impl FnMut(&'static str) + 'static, run: impl FnOnce() -> T) -> T {
        WATCHER.set(Some(Box::new(watcher)));
        let result = run();
        WATCHER.set(None);
        result
    }
}
