//! Passkey requests that are refused because they fail exactly one check.

use serde_json::json;

use super::{Device, FLAGS_USER_VERIFIED, attribute, fetch_challenge, signed_in_browser, submit_assertion};
use crate::common::browser::{Browser, field};
use crate::common::{PASSWORD, bootstrapped};
use crate::refusals::set_principal_field;

const USER_PRESENT: u8 = 0x01;

#[tokio::test]
async fn a_passkey_needs_a_fresh_challenge_and_a_present_enabled_user() {
    let (server, _) = bootstrapped().await;
    let mut browser = signed_in_browser(&server, "root").await;
    let (mut device, _) = Device::register(&server, &mut browser, "one").await;

    // Each signature has a higher counter, so only the challenge repeats.
    let reused_challenge = fetch_challenge(&server).await;
    for status in [303, 401] {
        let fields = device.sign(&reused_challenge, FLAGS_USER_VERIFIED);
        assert_eq!(
            submit_assertion(&server, &mut Browser::default(), &fields)
                .await
                .status,
            status
        );
    }

    let user_absent = device.sign(
        &fetch_challenge(&server).await,
        FLAGS_USER_VERIFIED & !USER_PRESENT,
    );
    assert_eq!(
        submit_assertion(&server, &mut Browser::default(), &user_absent)
            .await
            .status,
        401
    );

    let token = field(&browser.get(&server, "/account").await.text, "token").unwrap();
    let begin = [
        ("token", token.as_str()),
        ("act", "begin-passkey"),
        ("password", PASSWORD),
    ];
    let registration = attribute(
        &browser.submit(&server, "/account", &begin).await.text,
        "data-challenge",
    );
    let mut other_browser = signed_in_browser(&server, "root").await;
    device.id = "two";
    assert_eq!(
        device
            .submit_registration(&server, &mut other_browser, &registration)
            .await
            .status,
        401
    );
    assert_eq!(
        device
            .submit_registration(&server, &mut browser, &registration)
            .await
            .status,
        200
    );

    for (disabled, status) in [(true, 401), (false, 303)] {
        set_principal_field(&server, "root", "disabled", json!(disabled)).await;
        let fields = device.sign(&fetch_challenge(&server).await, FLAGS_USER_VERIFIED);
        assert_eq!(
            submit_assertion(&server, &mut Browser::default(), &fields)
                .await
                .status,
            status
        );
    }
}

#[tokio::test]
async fn a_registration_neither_repeats_its_challenge_nor_replaces_a_passkey() {
    let (server, _) = bootstrapped().await;
    let mut browser = signed_in_browser(&server, "root").await;
    let (mut device, _) = Device::register(&server, &mut browser, "one").await;
    let (_, duplicate) = Device::register(&server, &mut browser, "one").await;
    assert_eq!(duplicate.status, 409);

    let token = field(&browser.get(&server, "/account").await.text, "token").unwrap();
    let begin = [
        ("token", token.as_str()),
        ("act", "begin-passkey"),
        ("password", PASSWORD),
    ];
    let page = browser.submit(&server, "/account", &begin).await;
    let registration = attribute(&page.text, "data-challenge");
    for (id, status) in [("two", 200), ("three", 401)] {
        device.id = id;
        assert_eq!(
            device
                .submit_registration(&server, &mut browser, &registration)
                .await
                .status,
            status
        );
    }
}
