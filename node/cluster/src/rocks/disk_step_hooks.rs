//! Test hooks between disk operations. At each crash point, a test can inspect the disk as a crash
//! would leave it. In other builds, the hooks are no-ops.

/// Does nothing outside tests.
#[cfg(not(any(test, feature = "test-util")))]
pub fn reached(_: &'static str) {}

#[cfg(any(test, feature = "test-util"))]
pub use self::watched::{reached, watch};

#[cfg(any(test, feature = "test-util"))]
mod watched {
    use std::cell::RefCell;

    type Watcher = Box<dyn FnMut(&'static str)>;

    thread_local! {
        static WATCHER: RefCell<Option<Watcher>> = const { RefCell::new(None) };
    }

    /// Reports that a crash point was reached, by calling this thread's watcher, if any.
    pub fn reached(step: &'static str) {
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
