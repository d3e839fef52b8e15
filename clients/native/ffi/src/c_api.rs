//! The C interface, which `roost.h` documents. Objects are numbered handles rather than pointers,
//! so a stale one causes an error instead of undefined behavior.

#![allow(unsafe_code)]

use std::collections::BTreeMap;
use std::ffi::{CStr, c_char};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};

use futures::FutureExt as _;
use parking_lot::Mutex;
use roost_sdk::{Error, EventStream, Roost};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::runtime::{Builder, Runtime};

use crate::Result;

type Callback = extern "C" fn(context: usize, json: *const c_char);

enum Object {
    Client(Roost),
    Events(EventStream),
}

static OBJECTS: Mutex<BTreeMap<u64, Arc<Object>>> = Mutex::new(BTreeMap::new());
static NEXT_HANDLE: AtomicU64 = AtomicU64::new(1);
/// Polls the calls in progress and runs their callbacks.
static RUNTIME: LazyLock<Option<Runtime>> = LazyLock::new(|| {
    catch_unwind(|| Builder::new_multi_thread().worker_threads(1).build())
        .ok()?
        .ok()
});

/// # Safety
/// `method` and `arguments` must be null or point to NUL-terminated strings.
#[unsafe(no_mangle)]
unsafe extern "C" fn roost_call(
    handle: u64,
    method: *const c_char,
    arguments: *const c_char,
    callback: Option<Callback>,
    context: usize,
) {
    let [method, arguments] = [method, arguments].map(|pointer| {
        // SAFETY: The caller guarantees that a non-null pointer is a string, which is copied here.
        let text = (!pointer.is_null()).then(|| unsafe { CStr::from_ptr(pointer) });
        text.unwrap_or_default().to_string_lossy().into_owned()
    });
    let reply = move |json: String| {
        if let Some(callback) = callback {
            callback(context, (json + "\0").as_ptr().cast());
        }
    };
    let Some(runtime) = &*RUNTIME else {
        return reply(failure(&internal("a thread cannot be started")));
    };
    let mut call =
        Box::pin(async move { reply(respond(dispatch(handle, &method, &arguments)).await) });
    // The first poll queues the call's transaction, so one thread's sends keep their order.
    if (&mut call).now_or_never().is_none() {
        runtime.spawn(call);
    }
}

#[unsafe(no_mangle)]
extern "C" fn roost_release(handle: u64) {
    let object = OBJECTS.lock().remove(&handle);
    if let Some(Object::Events(events)) = object.as_deref() {
        events.cancel();
    }
}

async fn respond(call: impl Future<Output = Result<String>>) -> String {
    match AssertUnwindSafe(call).catch_unwind().await {
        Ok(Ok(value)) => format!("{{\"value\":{value}}}"),
        Ok(Err(error)) => failure(&error),
        Err(_) => failure(&internal("the call panicked")),
    }
}

async fn dispatch(handle: u64, method: &str, arguments: &str) -> Result<String> {
    let object = OBJECTS.lock().get(&handle).cloned();
    match (object.as_deref(), method) {
        (_, "open") => {
            let (options,) = decode(arguments)?;
            register(Object::Client(Roost::open(options).await?))
        }
        (Some(Object::Client(roost)), "subscribe") => register(Object::Events(roost.subscribe())),
        (Some(Object::Client(roost)), _) => include!(concat!(env!("OUT_DIR"), "/dispatch.rs")),
        (Some(Object::Events(events)), "next") => encode(&events.next().await),
        (Some(Object::Events(_)), _) => Err(invalid("the method does not exist")),
        (None, _) => Err(invalid("the handle has been released")),
    }
}

fn register(object: Object) -> Result<String> {
    let handle = NEXT_HANDLE.fetch_add(1, Ordering::Relaxed);
    OBJECTS.lock().insert(handle, Arc::new(object));
    encode(&handle)
}

fn decode<T: DeserializeOwned>(json: &str) -> Result<T> {
    // The error's text could quote a PIN or a message.
    serde_json::from_str(json).map_err(|_| invalid("an argument is missing, null or malformed"))
}

fn encode(value: &impl Serialize) -> Result<String> {
    serde_json::to_string(value).map_err(|error| internal(&error.to_string()))
}

fn failure(error: &Error) -> String {
    serde_json::json!({ "error": error, "message": error.to_string() }).to_string()
}

fn invalid(reason: &str) -> Error {
    Error::Invalid {
        reason: reason.to_owned(),
    }
}

fn internal(reason: &str) -> Error {
    Error::Internal {
        reason: reason.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn panic_becomes_an_error() {
        assert!(
            respond(async { panic!("a bug") })
                .await
                .contains(r#""type":"Internal""#)
        );
    }

    #[tokio::test]
    async fn misuse_becomes_an_error() -> Result<()> {
        let key = format!("{}=", "A".repeat(43));
        let options = serde_json::json!([
            { "path": ":memory:", "servers": ["127.0.0.1:1"], "storage_key": key }
        ]);
        let handle = decode(&dispatch(0, "open", &options.to_string()).await?)?;
        assert_eq!(
            dispatch(handle, "get_chats", "[9, null, null]").await?,
            "[]"
        );
        assert_eq!(
            dispatch(handle, "send", r#"["bob", "Hi", null]"#).await,
            Err(Error::NotSignedIn)
        );
        let is_invalid = async |method| {
            matches!(
                dispatch(handle, method, "[1]").await,
                Err(Error::Invalid { .. })
            )
        };
        assert!(is_invalid("send").await && is_invalid("missing").await);
        roost_release(handle);
        roost_release(handle);
        assert!(is_invalid("get_chats").await);
        Ok(())
    }
}
