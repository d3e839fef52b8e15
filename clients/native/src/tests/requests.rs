//! Calls whose response is lost.

use roost_api::v1::Code;

use super::{credentials, offline_options};
use crate::Error;
use crate::api::call_once;
use crate::context::Context;
use crate::store::Store;

#[tokio::test]
async fn retry_has_the_same_id_until_the_outcome_is_known() {
    let file = tempfile::NamedTempFile::new().unwrap();
    drop(Store::signed_in(file.path().to_str().unwrap(), 1));
    // Each call is made by a new client, as after a restart.
    let call = async |arguments: &str, error: Option<Code>| {
        let context = Context::open(offline_options(&file)).unwrap();
        let login = context.login().await.unwrap();
        let result = error.map_or(Ok(()), |code| Err(Error::server(code, "")));
        let mut sent_id = String::new();
        let send = |id| {
            sent_id = id;
            std::future::ready(result.clone())
        };
        assert_eq!(call_once(&login, arguments.as_bytes(), send).await, result);
        sent_id
    };
    for outcome in [None, Some(Code::Invalid)] {
        let first = call("Choir", Some(Code::Unavailable)).await;
        assert_ne!(call("Band", None).await, first);
        assert_eq!(call("Choir", outcome).await, first);
        assert_ne!(call("Choir", None).await, first);
    }
}

#[test]
fn unconfirmed_sign_out_outlives_the_data_and_the_next_account() {
    let mut store = Store::signed_in(":memory:", 1);
    let pending = |store: &mut Store| {
        let sign_outs = store.run(|tx| tx.secrets()).sign_outs;
        Vec::from_iter(sign_outs.into_iter().map(|it| it.user))
    };
    store.wipe(false).unwrap();
    assert!(store.run(|tx| tx.secrets()).credentials.is_none());
    store.run(|tx| tx.complete_sign_in(credentials("bob", 1), false));
    store.wipe(true).unwrap();
    assert_eq!(pending(&mut store), ["ann"]);
    // Otherwise, the client would remove the device that it is using.
    store.run(|tx| tx.complete_sign_in(credentials("ann", 1), false));
    assert!(pending(&mut store).is_empty());
}
