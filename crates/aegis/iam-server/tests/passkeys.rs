//! Passkey registration and sign-in through the HTML pages, using a software authenticator. Covers both
//! normal use and attacks. Tests with a real browser are in `chromium.rs`.

mod refusals;

use crate::common::browser::{Browser, field, redirect_target};
use crate::common::relying_party::call;
use crate::common::{PASSWORD, RequestAuth, Server, TestResponse, URL, bootstrapped};
use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{ECDSA_P256_SHA256_ASN1_SIGNING, EcdsaKeyPair, KeyPair as _};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;

/// The WebAuthn flags "user present" (0x01) and "user verified" (0x04).
const FLAGS_USER_VERIFIED: u8 = 0x05;
const FLAG_USER_PRESENT: u8 = 0x01;
const FLAG_HAS_CREDENTIAL_DATA: u8 = 0x40;

/// The statuses with which a sign-in ends.
const SIGNED_IN: u16 = 303;
const SIGN_IN_REFUSED: u16 = 401;

/// A software WebAuthn authenticator, in place of a phone or a security key.
pub(crate) struct Device {
    key_pair: EcdsaKeyPair,
    /// The credential ID, which the device chooses.
    id: &'static str,
    /// Identifies the user to whom the passkey belongs. The registration page supplies it.
    user_handle: String,
    /// Every signature raises this counter.
    signature_counter: u32,
}

/// Returns the value of the first HTML attribute called `name` in `page`.
fn attribute(page: &str, name: &str) -> String {
    let (_, rest) = page
        .split_once(&format!("{name}=\""))
        .unwrap_or_else(|| panic!("no {name} in {page}"));
    rest.split('"').next().unwrap().to_owned()
}

fn base64url(bytes: impl AsRef<[u8]>) -> String {
    URL_SAFE_NO_PAD.encode(bytes)
}

fn sha256(bytes: &[u8]) -> Vec<u8> {
    let digest = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, bytes);
    digest.as_ref().to_vec()
}

/// Returns the client data that a browser would send. `kind` is `create` for a registration and `get` for a
/// sign-in.
fn client_data(kind: &str, challenge: &str) -> String {
    format!(r#"{{"type":"webauthn.{kind}","challenge":"{challenge}","origin":"{URL}","crossOrigin":false}}"#)
}

impl Device {
    fn new(id: &'static str, user_handle: String) -> Self {
        Self {
            key_pair: EcdsaKeyPair::generate(&ECDSA_P256_SHA256_ASN1_SIGNING).unwrap(),
            id,
            user_handle,
            signature_counter: 1,
        }
    }

    /// Returns the public key as the CBOR of the COSE key `{kty: EC2, alg: ES256, crv: P-256, x, y}`.
    fn cose_public_key(&self) -> Vec<u8> {
        const CBOR_BEFORE_X: &[u8] = b"\xa5\x01\x02\x03\x26\x20\x01\x21\x58\x20";
        const CBOR_BEFORE_Y: &[u8] = b"\x22\x58\x20";

        // An uncompressed P-256 point is a tag byte and two 32-byte coordinates.
        let (x, y) = self.key_pair.public_key().as_ref()[1..].split_at(32);
        [CBOR_BEFORE_X, x, CBOR_BEFORE_Y, y].concat()
    }

    /// Returns the authenticator data of a registration, which also describes the new credential.
    fn registration_data(&self) -> Vec<u8> {
        let device_model_id = [0_u8; 16];
        let id_length = u16::try_from(self.id.len()).unwrap();

        let mut data = self.authenticator_data(FLAGS_USER_VERIFIED | FLAG_HAS_CREDENTIAL_DATA);
        data.extend_from_slice(&device_model_id);
        data.extend_from_slice(&id_length.to_be_bytes());
        data.extend_from_slice(self.id.as_bytes());
        data.extend_from_slice(&self.cose_public_key());
        data
    }

    /// Returns the fixed part of the authenticator data: relying party ID hash, flags and signature counter.
    fn authenticator_data(&self, flags: u8) -> Vec<u8> {
        [
            sha256(b"aegis.test"),
            vec![flags],
            self.signature_counter.to_be_bytes().to_vec(),
        ]
        .concat()
    }

    /// Registers a new passkey named `<laptop>` with the credential ID `id`, for the user who is signed in to
    /// `browser`. Returns the device and the resulting account page.
    pub(crate) async fn register(
        server: &Server,
        browser: &mut Browser,
        id: &'static str,
    ) -> (Self, TestResponse) {
        let page = begin_registration(server, browser).await;
        let device = Self::new(id, attribute(&page.text, "data-user"));
        let response = device
            .submit_registration(server, browser, &attribute(&page.text, "data-challenge"))
            .await;
        (device, response)
    }

    /// Submits this device's credential to the account page in response to `challenge`.
    async fn submit_registration(
        &self,
        server: &Server,
        browser: &mut Browser,
        challenge: &str,
    ) -> TestResponse {
        let page = browser.get(server, "/account").await;
        let csrf_token = field(&page.text, "token").unwrap();

        let encoded_client_data = base64url(client_data("create", challenge));
        let data = base64url(self.registration_data());
        let fields = [
            ("token", csrf_token.as_str()),
            ("act", "add-passkey"),
            ("name", "<laptop>"),
            ("client_data", &encoded_client_data),
            ("device_data", &data),
        ];
        browser.submit(server, "/account", &fields).await
    }

    /// Signs `challenge` and returns the form fields that the sign-in page's script would send.
    fn sign(&mut self, challenge: &str, flags: u8) -> Vec<(&'static str, String)> {
        self.signature_counter += 1;
        let client_json = client_data("get", challenge);
        let data = self.authenticator_data(flags);
        let message = [data.clone(), sha256(client_json.as_bytes())].concat();
        let signature = self.key_pair.sign(&SystemRandom::new(), &message).unwrap();
        vec![
            ("then", "/account".to_owned()),
            ("id", base64url(self.id)),
            ("user", self.user_handle.clone()),
            ("client_data", base64url(client_json)),
            ("device_data", base64url(data)),
            ("signature", base64url(signature)),
        ]
    }
}

/// Starts to add a passkey on the account page. Returns the page that has the registration challenge.
async fn begin_registration(server: &Server, browser: &mut Browser) -> TestResponse {
    let page = browser.get(server, "/account").await;
    let csrf_token = field(&page.text, "token").unwrap();
    let fields = [
        ("token", csrf_token.as_str()),
        ("act", "begin-passkey"),
        ("password", PASSWORD),
    ];
    browser.submit(server, "/account", &fields).await
}

/// Submits the fields that [`Device::sign`] has returned to the passkey sign-in endpoint.
async fn submit_assertion(
    server: &Server,
    browser: &mut Browser,
    fields: &[(&'static str, String)],
) -> TestResponse {
    let fields: Vec<_> = fields
        .iter()
        .map(|(name, value)| (*name, value.as_str()))
        .collect();
    browser.submit(server, "/passkey", &fields).await
}

/// Returns a fresh sign-in challenge.
async fn fetch_challenge(server: &Server) -> String {
    let page = Browser::default().get(server, "/account").await;
    attribute(&page.text, "data-challenge")
}

/// Answers a fresh challenge with `device` in a new browser.
async fn sign_in_with_passkey(server: &Server, device: &mut Device) -> TestResponse {
    let fields = device.sign(&fetch_challenge(server).await, FLAGS_USER_VERIFIED);
    submit_assertion(server, &mut Browser::default(), &fields).await
}

/// Returns a browser in which user `name` has signed in with a password.
async fn signed_in_browser(server: &Server, name: &str) -> Browser {
    let mut browser = Browser::default();
    let page = browser.get(server, "/account").await;
    browser.sign_in(server, &page, name).await;
    browser
}

#[tokio::test]
async fn a_passkey_signs_its_user_in_until_it_is_removed() {
    let (server, root) = bootstrapped().await;
    server.create_user(&root, "ada").await;
    let mut browser = signed_in_browser(&server, "ada").await;
    let (mut device, registered) = Device::register(&server, &mut browser, "one").await;
    assert!(registered.text.contains("&lt;laptop&gt;"), "{}", registered.text);

    // The passkey signs Ada in to another browser. The account page and the audit log record its use.
    let mut other_browser = Browser::default();
    let fields = device.sign(&fetch_challenge(&server).await, FLAGS_USER_VERIFIED);
    let response = submit_assertion(&server, &mut other_browser, &fields).await;
    assert_eq!(
        redirect_target(&response).as_deref(),
        Some("/account"),
        "{}",
        response.text
    );
    let page = other_browser.get(&server, "/account").await;
    assert!(page.text.contains("<strong>ada</strong>"), "{}", page.text);
    assert!(page.text.contains("used today"), "{}", page.text);
    let audit_log = server.get("/v1/audit?limit=1", &root).await;
    assert!(audit_log.text.contains("by passkey"), "{}", audit_log.text);

    // Removing the passkey needs the password.
    let csrf_token = field(&page.text, "token").unwrap();
    let passkey_id = field(&page.text, "passkey").unwrap();
    let remove = |password| {
        [
            ("token", csrf_token.as_str()),
            ("act", "remove-passkey"),
            ("passkey", passkey_id.as_str()),
            ("password", password),
        ]
    };
    let wrong_password = other_browser
        .submit(&server, "/account", &remove("not it at all"))
        .await;
    assert_eq!(wrong_password.status, 401);
    let after_removal = other_browser.submit(&server, "/account", &remove(PASSWORD)).await;
    assert!(!after_removal.text.contains("laptop"), "{}", after_removal.text);
    let refused = sign_in_with_passkey(&server, &mut device).await;
    assert_eq!(refused.status, SIGN_IN_REFUSED, "{}", refused.text);

    // An administrator can remove a user's passkeys, for example when one is lost or was added by an
    // attacker.
    let (mut device, _) = Device::register(&server, &mut browser, "two").await;
    let admin = RequestAuth::Token(root);
    let path = "/v1/users/ada/factor";
    let response = server.send_without_body("DELETE", path, &admin).await;
    assert_eq!(response.status, 204);
    let refused = sign_in_with_passkey(&server, &mut device).await;
    assert_eq!(refused.status, SIGN_IN_REFUSED, "{}", refused.text);
}

#[tokio::test]
async fn replayed_unverified_and_cloned_passkeys_are_refused() {
    let (server, root) = bootstrapped().await;
    server.create_user(&root, "eve").await;
    let mut browser = signed_in_browser(&server, "root").await;
    let (mut device, _) = Device::register(&server, &mut browser, "one").await;

    // A signed challenge works once, and cannot be replayed.
    let fields = device.sign(&fetch_challenge(&server).await, FLAGS_USER_VERIFIED);
    let response = submit_assertion(&server, &mut Browser::default(), &fields).await;
    assert_eq!(response.status, SIGNED_IN);
    let replay = submit_assertion(&server, &mut Browser::default(), &fields).await;
    assert_eq!(
        replay.status, SIGN_IN_REFUSED,
        "a signature must be accepted only once: {}",
        replay.text
    );

    // A stolen device without its PIN reports "user present" but not "user verified".
    let unverified = device.sign(&fetch_challenge(&server).await, FLAG_USER_PRESENT);
    let response = submit_assertion(&server, &mut Browser::default(), &unverified).await;
    assert_eq!(response.status, SIGN_IN_REFUSED);

    // A cloned device has a signature counter that is behind the original's.
    device.signature_counter = 0;
    let cloned = device.sign(&fetch_challenge(&server).await, FLAGS_USER_VERIFIED);
    let response = submit_assertion(&server, &mut Browser::default(), &cloned).await;
    assert!(response.text.contains("cloned"));

    // Move the counter ahead again, so that it does not cause the refusals below.
    device.signature_counter = 100;

    check_challenges_are_bound_to_their_purpose(&server, &mut browser, &mut device).await;
}

/// `root_device` is registered for root, who is signed in to `root_browser`. The user `eve` must exist.
async fn check_challenges_are_bound_to_their_purpose(
    server: &Server,
    root_browser: &mut Browser,
    root_device: &mut Device,
) {
    // Neither a made-up challenge nor a registration challenge is valid for signing in.
    let mut eve_browser = signed_in_browser(server, "eve").await;
    let (eve_device, _) = Device::register(server, &mut eve_browser, "two").await;
    let page = begin_registration(server, &mut eve_browser).await;
    let registration_challenge = attribute(&page.text, "data-challenge");
    for challenge in ["AAAA", &registration_challenge] {
        let fields = root_device.sign(challenge, FLAGS_USER_VERIFIED);
        let refused = submit_assertion(server, &mut Browser::default(), &fields).await;
        assert_eq!(refused.status, SIGN_IN_REFUSED, "{challenge}");
    }

    // A registration challenge adds only one passkey.
    for (id, status) in [("three", 200), ("four", 401)] {
        // A registration does not send the user handle.
        let unused_user_handle = String::new();
        let new_device = Device::new(id, unused_user_handle);
        let response = new_device
            .submit_registration(server, &mut eve_browser, &registration_challenge)
            .await;
        assert_eq!(response.status, status, "{}", response.text);
    }

    // Neither Eve's registration challenge nor a sign-in challenge can add a passkey in root's browser.
    for challenge in [registration_challenge, fetch_challenge(server).await] {
        let response = eve_device
            .submit_registration(server, root_browser, &challenge)
            .await;
        assert_eq!(response.status, 401);
    }
}

#[tokio::test]
async fn a_passkey_does_not_sign_in_another_user() {
    let (server, root) = bootstrapped().await;
    server.create_user(&root, "eve").await;
    let mut root_browser = signed_in_browser(&server, "root").await;
    let (mut root_device, _) = Device::register(&server, &mut root_browser, "one").await;
    let mut eve_browser = signed_in_browser(&server, "eve").await;

    // Devices choose the credential ID, so Eve can register the same ID as root.
    let (mut eve_device, response) = Device::register(&server, &mut eve_browser, "one").await;
    assert_eq!(response.status, 200, "{}", response.text);
    let own_sign_in = sign_in_with_passkey(&server, &mut eve_device).await;
    assert_eq!(own_sign_in.status, SIGNED_IN, "{}", own_sign_in.text);

    // Each device now claims the other's user handle.
    std::mem::swap(&mut eve_device.user_handle, &mut root_device.user_handle);
    for device in [&mut eve_device, &mut root_device] {
        let fields = device.sign(&fetch_challenge(&server).await, FLAGS_USER_VERIFIED);
        let refused = submit_assertion(&server, &mut Browser::default(), &fields).await;
        assert_eq!(refused.status, SIGN_IN_REFUSED, "{}", refused.text);
    }
}

#[tokio::test]
async fn after_a_change_of_issuer_a_passkey_works_at_the_old_address_only() {
    let (old_server, _) = bootstrapped().await;
    let mut browser = signed_in_browser(&old_server, "root").await;
    let (mut device, _) = Device::register(&old_server, &mut browser, "one").await;

    // The cluster moves to a new public URL, and keeps the old URL as its previous issuer.
    let new_server = old_server.replica("https://cloud.test:8440").await;
    let now_s = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs();
    new_server.aegis.publish_issuer(Some(URL), now_s).await.unwrap();

    // The device always signs for the old host, to which its passkey is bound.
    for (host, status) in [("cloud.test:8440", SIGN_IN_REFUSED), ("aegis.test", SIGNED_IN)] {
        let server = new_server.with_host(host);
        let fields = device.sign(&fetch_challenge(&server).await, FLAGS_USER_VERIFIED);
        let fields: Vec<_> = fields
            .iter()
            .map(|(name, value)| (*name, value.as_str()))
            .collect();
        let origin = format!("https://{host}");
        let body = crate::common::browser::form(&fields);
        let page = Browser::default()
            .send(&server, "POST", "/passkey", Some(&origin), body)
            .await;
        assert_eq!(page.status, status, "{host}: {}", page.text);
    }
}

#[tokio::test]
async fn a_challenge_expires() {
    let (server, _) = bootstrapped().await;
    let mut browser = signed_in_browser(&server, "root").await;
    let (mut device, _) = Device::register(&server, &mut browser, "one").await;
    let now_ms = iam_server::app::now_ms();
    let just_expired_ms = now_ms - 1;
    let in_ten_minutes_ms = now_ms + 600_000;
    for (expires_ms, status) in [(just_expired_ms, SIGN_IN_REFUSED), (in_ten_minutes_ms, SIGNED_IN)] {
        // Build the challenge as the server does, by encrypting its expiry time and its purpose.
        let payload = format!("{expires_ms} sign-in");
        let challenge = crate::common::sealer().seal(b"passkey challenge", payload.as_bytes());
        let fields = device.sign(&base64url(challenge.unwrap()), FLAGS_USER_VERIFIED);
        let response = submit_assertion(&server, &mut Browser::default(), &fields).await;
        assert_eq!(response.status, status);
    }
}

#[tokio::test]
async fn remember_me_applies_to_passkeys() {
    let (server, root) = bootstrapped().await;
    let change_settings = |settings| call(&server, &root, "PATCH", "/v1/sign-in-settings", settings);
    change_settings(serde_json::json!({"remember_me": true})).await;
    let mut signed_in = signed_in_browser(&server, "root").await;
    let (mut device, _) = Device::register(&server, &mut signed_in, "one").await;
    let is_persistent = |response: TestResponse| {
        response.headers["set-cookie"]
            .to_str()
            .unwrap()
            .contains("Max-Age")
    };
    let fields = device.sign(&fetch_challenge(&server).await, FLAGS_USER_VERIFIED);
    assert!(!is_persistent(
        submit_assertion(&server, &mut signed_in, &fields).await
    ));

    let mut fields = device.sign(&fetch_challenge(&server).await, FLAGS_USER_VERIFIED);
    fields.push(("remember", "true".to_owned()));
    assert!(is_persistent(
        submit_assertion(&server, &mut Browser::default(), &fields).await
    ));

    // As a second factor, the passkey keeps what the user chose with the password.
    change_settings(serde_json::json!({"require_mfa": true})).await;
    for mut browser in [Browser::default(), signed_in] {
        let password = [
            ("then", "/account"),
            ("username", "root"),
            ("password", PASSWORD),
            ("remember", "true"),
        ];
        let prompt = browser.submit(&server, "/sign-in", &password).await;
        let fields = device.sign(&attribute(&prompt.text, "data-challenge"), FLAGS_USER_VERIFIED);
        assert!(is_persistent(
            submit_assertion(&server, &mut browser, &fields).await
        ));
    }
}
