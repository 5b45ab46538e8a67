//! Passkey requests that are refused because they fail exactly one check.
//!
//! A successful sign-in responds with a redirect (303), and a successful registration with 200. The last
//! argument of `Device::register` is the credential ID.

use serde_json::json;

use super::{
    Device, FLAG_USER_PRESENT, FLAGS_USER_VERIFIED, attribute, begin_registration, fetch_challenge,
    signed_in_browser, submit_assertion,
};
use crate::common::bootstrapped;
use crate::common::browser::Browser;
use crate::refusals::set_principal_field;

#[tokio::test]
async fn a_passkey_needs_a_fresh_challenge_and_a_present_enabled_user() {
    let (server, _) = bootstrapped().await;
    let mut browser = signed_in_browser(&server, "root").await;
    let (mut device, _) = Device::register(&server, &mut browser, "one").await;

    // A challenge works only once. Each signature has a higher counter, so only the challenge repeats.
    let reused_challenge = fetch_challenge(&server).await;
    for status in [303, 401] {
        let fields = device.sign(&reused_challenge, FLAGS_USER_VERIFIED);
        let response = submit_assertion(&server, &mut Browser::default(), &fields).await;
        assert_eq!(response.status, status);
    }

    // The device must report that the user is present, even if it reports that the user is verified.
    let flags = FLAGS_USER_VERIFIED & !FLAG_USER_PRESENT;
    let user_absent = device.sign(&fetch_challenge(&server).await, flags);
    let response = submit_assertion(&server, &mut Browser::default(), &user_absent).await;
    assert_eq!(response.status, 401);

    // A registration challenge is valid only in the browser that requested it.
    let page = begin_registration(&server, &mut browser).await;
    let registration_challenge = attribute(&page.text, "data-challenge");
    let mut other_browser = signed_in_browser(&server, "root").await;
    device.id = "two";
    let response = device
        .submit_registration(&server, &mut other_browser, &registration_challenge)
        .await;
    assert_eq!(response.status, 401);
    let response = device
        .submit_registration(&server, &mut browser, &registration_challenge)
        .await;
    assert_eq!(response.status, 200);

    // A disabled user cannot sign in. The same passkey works once the user is enabled again.
    for (disabled, status) in [(true, 401), (false, 303)] {
        set_principal_field(&server, "root", "disabled", json!(disabled)).await;
        let fields = device.sign(&fetch_challenge(&server).await, FLAGS_USER_VERIFIED);
        let response = submit_assertion(&server, &mut Browser::default(), &fields).await;
        assert_eq!(response.status, status);
    }
}

#[tokio::test]
async fn a_registration_neither_repeats_its_challenge_nor_replaces_a_passkey() {
    let (server, _) = bootstrapped().await;
    let mut browser = signed_in_browser(&server, "root").await;
    let (mut device, _) = Device::register(&server, &mut browser, "one").await;

    // A second passkey cannot take the credential ID of the first.
    let (_, duplicate) = Device::register(&server, &mut browser, "one").await;
    assert_eq!(duplicate.status, 409);

    // One challenge adds only one passkey.
    let page = begin_registration(&server, &mut browser).await;
    let registration_challenge = attribute(&page.text, "data-challenge");
    for (id, status) in [("two", 200), ("three", 401)] {
        device.id = id;
        let response = device
            .submit_registration(&server, &mut browser, &registration_challenge)
            .await;
        assert_eq!(response.status, status);
    }
}
