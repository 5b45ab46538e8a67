//! Passkey requests that are refused because they fail exactly one check.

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

    // Each signature has a higher counter, so only the challenge repeats.
    let reused_challenge = fetch_challenge(&server).await;
    for status in [303, 401] {
        let fields = device.sign(&reused_challenge, FLAGS_USER_VERIFIED);
        let response = submit_assertion(&server, &mut Browser::default(), &fields).await;
        assert_eq!(response.status, status);
    }

    let user_absent = device.sign(
        &fetch_challenge(&server).await,
        FLAGS_USER_VERIFIED & !FLAG_USER_PRESENT,
    );
    let response = submit_assertion(&server, &mut Browser::default(), &user_absent).await;
    assert_eq!(response.status, 401);

    // A registration challenge is valid only in the browser that requested it.
    let page = begin_registration(&server, &mut browser).await;
    let registration = attribute(&page.text, "data-challenge");
    let mut other_browser = signed_in_browser(&server, "root").await;
    device.id = "two";
    let response = device
        .submit_registration(&server, &mut other_browser, &registration)
        .await;
    assert_eq!(response.status, 401);
    let response = device
        .submit_registration(&server, &mut browser, &registration)
        .await;
    assert_eq!(response.status, 200);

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
    let (_, duplicate) = Device::register(&server, &mut browser, "one").await;
    assert_eq!(duplicate.status, 409);

    let page = begin_registration(&server, &mut browser).await;
    let registration = attribute(&page.text, "data-challenge");
    for (id, status) in [("two", 200), ("three", 401)] {
        device.id = id;
        let response = device
            .submit_registration(&server, &mut browser, &registration)
            .await;
        assert_eq!(response.status, status);
    }
}
