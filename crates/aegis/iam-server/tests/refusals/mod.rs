//! Requests that are refused because they fail exactly one check. Each is paired with a request that differs
//! only in passing that check.

mod accounts;
mod certificates;
mod deletions;
mod devices;
mod lists;
mod secrets;
mod sweep;

use iam_server::store::Commit;
use serde_json::Value;

use crate::common::browser::Browser;
use crate::common::relying_party::call;
use crate::common::{Server, TestResponse, memory_store};

/// Sends `request`, written as `METHOD PATH`, and asserts the response status.
async fn expect(server: &Server, token: &str, status: u16, request: &str, body: Value) -> TestResponse {
    let (method, path) = request.split_once(' ').unwrap();
    let response = call(server, token, method, path, body).await;
    assert_eq!(response.status, status, "{request}: {}", response.text);
    response
}

/// Returns a browser in which `user` has submitted the sign-in form.
pub(crate) async fn browser_for_user(server: &Server, user: &str) -> Browser {
    let mut browser = Browser::default();
    let page = browser.get(server, "/account").await;
    browser.sign_in(server, &page, user).await;
    browser
}

pub(crate) async fn is_signed_in(server: &Server, browser: &Browser) -> bool {
    let cookie = browser.cookie.as_deref().unwrap_or_default();
    server.aegis.browser(cookie).await.unwrap().is_some()
}

/// Sets one field of a principal directly in the store.
///
/// When the API disables a user, it also raises `epoch`, the counter that every credential must match. A test
/// that used the API could therefore not tell which of the two checks has refused a request.
pub(crate) async fn set_principal_field(server: &Server, name: &str, field: &str, value: Value) {
    let store = memory_store(server);
    let principals = store.list("/aegis/v1/public/principals/").await.unwrap();
    let is_named = |record: &Value| record["name"] == name;
    let stored = principals
        .iter()
        .find(|entry| is_named(&entry.read().unwrap()))
        .unwrap();
    let mut record: Value = stored.read().unwrap();
    record[field] = value;
    let commit = Commit::default().put(&stored.key, &record);
    store.commit(commit).await.unwrap();
}
