//! Lists the classes of attack that Aegis defends against, each with the tests that cover it, and holds the
//! attack tests that fit no other file. `cargo xtask attacks` removes one defence per class and checks that
//! its test then fails.

use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use crate::common::{DOMAIN, PASSWORD, RequestAuth, TOKEN, bootstrapped, server};
use axum::body::{Body, to_bytes};
use axum::http::Request;
use hearth_service::tls::PeerIdentity;
use serde_json::{Value, json};
use tower::ServiceExt as _;

struct AttackGroup {
    /// The group's number, which counts from 1 in the order of `GROUPS`, and a description of the attack.
    name: &'static str,
    /// Each entry is `FILE FUNCTION`, with the file relative to `crates/aegis`.
    tests: &'static [&'static str],
    /// The part of the attack that no test covers, or `FULLY_TESTED`.
    untested: &'static str,
}

const FULLY_TESTED: &str = "";

const fn group(name: &'static str, tests: &'static [&'static str], untested: &'static str) -> AttackGroup {
    AttackGroup {
        name,
        tests,
        untested,
    }
}

const GROUPS: [AttackGroup; 55] = [
    group(
        "1 tokens with no algorithm or an attacker-chosen one",
        &["iam-authn/tests/negative_tokens.rs algorithms_other_than_es256_are_rejected"],
        FULLY_TESTED,
    ),
    group(
        "2 the public key used as an HMAC secret; keys embedded in a token",
        &[
            "iam-authn/tests/negative_tokens.rs hmac_with_the_public_key_as_secret_is_rejected",
            "iam-authn/tests/negative_tokens.rs token_cannot_embed_or_link_to_its_own_key",
        ],
        FULLY_TESTED,
    ),
    group(
        "3 token type confusion",
        &[
            "iam-authn/tests/negative_tokens.rs other_types_of_token_are_refused",
            "iam-server/tests/openid.rs algorithms_and_kinds_of_tokens_cannot_be_confused",
        ],
        FULLY_TESTED,
    ),
    group(
        "4 wrong audiences and issuers; duplicate or mistyped claims",
        &[
            "iam-authn/tests/negative_tokens.rs wrong_claims_are_refused",
            "iam-authn/tests/negative_tokens.rs duplicate_members_are_refused",
        ],
        FULLY_TESTED,
    ),
    group(
        "5 redirect URIs that almost match a registered one",
        &[
            "iam-authn/src/redirect.rs matching_is_exact_except_for_loopback_ports",
            "iam-server/tests/openid.rs browsers_are_redirected_only_to_registered_uris",
        ],
        FULLY_TESTED,
    ),
    group(
        "6 authorization codes without a PKCE verifier, of another client, or replayed",
        &["iam-server/tests/openid.rs code_is_single_use_and_bound_to_its_client_and_verifier"],
        FULLY_TESTED,
    ),
    group(
        "7 re-enabling unsupported OAuth features with a parameter",
        &["iam-server/tests/openid.rs unsupported_requests_return_an_error_to_the_client"],
        FULLY_TESTED,
    ),
    group(
        "8 races on single-use credentials",
        &[
            "iam-server/tests/races.rs single_use_operations_succeed_at_most_once_during_leader_failover",
            "iam-server/tests/flows.rs concurrent_refreshes_get_the_same_successor",
            "iam-server/tests/openid.rs parallel_refreshes_share_one_family_and_a_raced_code_ends_its_own",
        ],
        FULLY_TESTED,
    ),
    group(
        "9 tokens that outlive a sign-out, a disabled user or a lost group",
        &[
            "iam-client/tests/authorizer.rs disabling_and_unbinding_take_effect_immediately",
            "iam-server/tests/flows.rs disabling_a_user_revokes_tokens_and_sessions_immediately",
            "iam-server/tests/openid.rs disabled_user_is_signed_out_everywhere_immediately",
        ],
        FULLY_TESTED,
    ),
    group(
        "10 extending a token's lifetime by token exchange",
        &[
            "iam-server/tests/exchange.rs exchange_never_extends_permissions_or_lifetime",
            "iam-server/tests/gains.rs restricted_token_can_never_be_widened",
        ],
        FULLY_TESTED,
    ),
    group(
        "11 request bodies that assert facts which the server must determine",
        &[
            "iam-server/tests/attacks.rs conditions_cannot_be_met_by_request_body_or_bypassed_by_search",
            "iam-server/tests/endpoints.rs bad_paths_methods_and_bodies_get_api_errors",
        ],
        FULLY_TESTED,
    ),
    group(
        "12 creating a credential for another project, with more permissions or a longer lifetime",
        &[
            "iam-server/tests/keys.rs ordinary_token_cannot_create_longer_lived_credentials",
            "iam-server/tests/keys.rs service_account_keys_need_the_same_permissions_as_secrets",
            "iam-server/tests/authorization.rs creating_a_secret_for_a_more_privileged_account_is_refused",
        ],
        FULLY_TESTED,
    ),
    group(
        "13 using the IDs of other tenants",
        &[
            "iam-server/tests/permissions.rs every_request_needs_exactly_its_permissions",
            "iam-server/tests/endpoints.rs invisible_and_missing_look_the_same",
        ],
        FULLY_TESTED,
    ),
    group(
        "14 privilege escalation by editing the policy",
        &[
            "iam-server/tests/gains.rs every_escalation_is_refused_for_a_limited_admin_and_allowed_for_root",
            "iam-authz/src/tests/walk.rs a_limited_administrator_gains_nothing",
        ],
        FULLY_TESTED,
    ),
    group(
        "15 identity headers; invalid credentials treated as anonymous",
        &["iam-client/tests/authorizer.rs invalid_credentials_are_rejected_with_401"],
        FULLY_TESTED,
    ),
    group(
        "16 lenient parsing of authorization headers",
        &["iam-client/tests/authorizer.rs invalid_credentials_are_rejected_with_401"],
        FULLY_TESTED,
    ),
    group(
        "17 username enumeration",
        &[
            "iam-server/tests/flows.rs password_guessing_is_throttled_and_reveals_nothing",
            "iam-server/tests/attacks.rs an_unknown_name_takes_as_long_as_a_known_one",
        ],
        FULLY_TESTED,
    ),
    group(
        "18 accounts of other providers that are linked wrongly",
        &[
            "iam-server/tests/federation.rs identities_are_not_linked_by_username_or_another_issuers_sub",
            "iam-server/tests/federation.rs a_job_acts_as_the_account_that_it_is_linked_to",
        ],
        FULLY_TESTED,
    ),
    group(
        "19 passkey assertions for another origin, user or challenge",
        &[
            "iam-authn/tests/passkeys.rs wrong_origin_rp_id_challenge_or_unverified_user_is_rejected",
            "iam-server/tests/passkeys.rs replayed_unverified_and_cloned_passkeys_are_refused",
            "iam-server/tests/passkeys.rs a_passkey_does_not_sign_in_another_user",
        ],
        FULLY_TESTED,
    ),
    group(
        "20 brute force, and locking the victim out with it",
        &[
            "iam-server/tests/factor.rs code_guessing_is_throttled",
            "iam-server/tests/flows.rs password_guessing_is_throttled_and_reveals_nothing",
            "iam-server/tests/flows.rs guessing_user_codes_is_slowed_down",
        ],
        "each server counts wrong passwords separately",
    ),
    group(
        "21 stale cached decisions; searches that disagree with checks",
        &[
            "iam-server/tests/attacks.rs conditions_cannot_be_met_by_request_body_or_bypassed_by_search",
            "iam-authz/src/tests/searches.rs searches_equal_brute_force",
        ],
        FULLY_TESTED,
    ),
    group(
        "22 resource exhaustion by requests and policies",
        &[
            "iam-server/tests/attacks.rs huge_and_deep_requests_are_refused",
            "iam-authz/src/condition.rs invalid_and_unsafe_conditions_are_rejected",
            "iam-authz/src/tests/fixed.rs group_cycles_and_deep_nesting_are_rejected",
        ],
        FULLY_TESTED,
    ),
    group(
        "23 certificates that are expired, self-issued, or of another CA or domain",
        &[
            "iam-server/tests/processes.rs untrusted_certificates_are_refused",
            "iam-client/tests/authorizer.rs certificates_authenticate_by_trust_domain_and_workload_kind",
        ],
        FULLY_TESTED,
    ),
    group(
        "24 server-side request forgery",
        &[
            "iam-server/tests/federation.rs discovery_rejects_redirects_issuer_mismatch_and_untrusted_certificates",
            "iam-server/tests/openid.rs unsupported_requests_return_an_error_to_the_client",
        ],
        FULLY_TESTED,
    ),
    group(
        "25 CSRF, session fixation and open redirects at sign-out",
        &[
            "iam-server/tests/endpoints.rs every_form_rejects_cross_site_requests",
            "iam-server/tests/openid.rs login_csrf_session_fixation_and_forged_consent_are_rejected",
            "iam-server/tests/openid.rs a_sign_out_leads_only_to_registered_addresses",
        ],
        FULLY_TESTED,
    ),
    group(
        "26 bootstrapping twice; restoring old backups",
        &[
            "iam-server/tests/flows.rs only_one_of_several_concurrent_bootstraps_succeeds",
            "iam-server/tests/races.rs single_use_operations_succeed_at_most_once_during_leader_failover",
            "iam-server/tests/rotation.rs a_restored_backup_does_not_revive_revoked_credentials",
        ],
        FULLY_TESTED,
    ),
    group(
        "27 secrets in the store, the log and responses",
        &[
            "iam-server/tests/authorization.rs no_secret_is_in_the_store",
            "iam-server/tests/attacks.rs no_secret_is_in_the_log",
        ],
        FULLY_TESTED,
    ),
    group(
        "28 a service as a confused deputy",
        &[
            "iam-server/tests/attacks.rs a_service_that_forwards_a_request_acts_as_its_user",
            "iam-server/tests/permissions.rs every_request_needs_exactly_its_permissions",
        ],
        FULLY_TESTED,
    ),
    group(
        "29 PKCE downgrade",
        &["iam-server/tests/oauth_clients.rs pkce_is_optional_with_a_secret_and_cannot_be_stripped"],
        FULLY_TESTED,
    ),
    group(
        "30 stolen refresh tokens, used after the grace period",
        &[
            "iam-server/tests/openid.rs refresh_tokens_rotate_and_end_with_their_session_or_client",
            "iam-server/tests/sign_out.rs revocation_fails_for_tokens_that_it_cannot_revoke",
            "iam-server/tests/refresh.rs a_superseded_successor_ends_the_session",
            "iam-server/tests/refresh.rs the_third_late_retry_ends_the_session",
            "iam-server/tests/refresh.rs a_retry_does_not_extend_the_retry_window",
        ],
        FULLY_TESTED,
    ),
    group(
        "31 ways around a client's allowed groups or required MFA",
        &[
            "iam-server/tests/oauth_clients.rs allowed_groups_apply_to_every_grant",
            "iam-server/tests/sign_out.rs a_client_that_requires_mfa_gets_no_code_without_it",
        ],
        FULLY_TESTED,
    ),
    group(
        "32 device codes of other clients; approvals of an unnamed client",
        &["iam-server/tests/oauth_clients.rs a_device_code_gives_its_own_client_tokens_once_and_no_session"],
        FULLY_TESTED,
    ),
    group(
        "33 scripts of other origins; markup in a form_post response",
        &[
            "iam-server/tests/oauth_clients.rs only_registered_origins_read_responses",
            "iam-server/tests/oauth_clients.rs form_post_carries_the_response_as_text",
        ],
        FULLY_TESTED,
    ),
    group(
        "34 forged sign-outs; sessions that are kept for the wrong user",
        &[
            "iam-server/tests/sign_out.rs an_id_token_ends_its_session_without_a_cookie",
            "iam-server/tests/sign_out.rs signing_in_again_keeps_the_other_applications_signed_in",
            "iam-server/tests/sign_out.rs clients_get_a_logout_token_whenever_a_session_is_ended",
        ],
        FULLY_TESTED,
    ),
    group(
        "35 a provider's userinfo, email addresses and groups that grant too much",
        &["iam-server/tests/federation.rs provider_claims_grant_no_more_than_is_configured"],
        FULLY_TESTED,
    ),
    group(
        "36 applications' permissions that are granted without being held",
        &["iam-server/tests/applications.rs granting_an_application_permission_requires_holding_it"],
        FULLY_TESTED,
    ),
    group(
        "37 look-alike usernames",
        &["iam-server/tests/people/users.rs look_alikes_and_forged_text_are_refused"],
        FULLY_TESTED,
    ),
    group(
        "38 taking over a more privileged user with a link, an email address or a key",
        &["iam-server/tests/people/users.rs a_help_desk_cannot_take_over_an_administrator"],
        FULLY_TESTED,
    ),
    group(
        "39 diverting links and passwords to another SMTP or LDAP server",
        &[
            "iam-server/tests/people/users.rs only_an_administrator_changes_smtp_directory_and_sign_in_settings",
        ],
        FULLY_TESTED,
    ),
    group(
        "40 recovering an administrator without the operator's key",
        &["iam-server/tests/people/users.rs only_the_operator_recovers_an_administrator"],
        FULLY_TESTED,
    ),
    group(
        "41 what a deleted user leaves behind",
        &["iam-server/tests/people/users.rs a_deleted_user_leaves_nothing_to_a_successor"],
        FULLY_TESTED,
    ),
    group(
        "42 a link that is used twice",
        &["iam-server/tests/people/links.rs a_link_works_once_and_ends_the_sessions"],
        FULLY_TESTED,
    ),
    group(
        "43 expired and invalidated links",
        &["iam-server/tests/people/links.rs forged_expired_and_invalidated_links_get_the_same_response"],
        FULLY_TESTED,
    ),
    group(
        "44 forged links",
        &["iam-server/tests/people/links.rs forged_expired_and_invalidated_links_get_the_same_response"],
        FULLY_TESTED,
    ),
    group(
        "45 probing for accounts and flooding mailboxes by forgotten passwords",
        &["iam-server/tests/people/links.rs password_reset_hides_which_accounts_exist_and_limits_emails"],
        FULLY_TESTED,
    ),
    group(
        "46 changing the email address in an unattended browser session",
        &["iam-server/tests/people/links.rs invitations_and_address_confirmations_are_sent_by_email"],
        FULLY_TESTED,
    ),
    group(
        "47 signing in without a required second factor",
        &["iam-server/tests/people/mfa.rs a_password_alone_is_refused_once_mfa_is_required"],
        FULLY_TESTED,
    ),
    group(
        "48 enrolling a second factor beside the owner's passkey",
        &["iam-server/tests/people/mfa.rs a_stolen_password_cannot_enrol_a_factor_once_a_passkey_exists"],
        FULLY_TESTED,
    ),
    group(
        "49 another user's keys and sessions on the account page",
        &["iam-server/tests/people/account.rs users_manage_their_own_account_and_no_other"],
        FULLY_TESTED,
    ),
    group(
        "50 planting an SSH key with a stolen token",
        &[
            "iam-server/tests/people/account.rs a_stolen_token_cannot_add_an_ssh_key_or_change_the_email_address",
        ],
        FULLY_TESTED,
    ),
    group(
        "51 markup in the organisation's name or logo",
        &["iam-server/tests/people/account.rs every_page_shows_the_escaped_organisation_name_and_the_logo"],
        FULLY_TESTED,
    ),
    group(
        "52 privilege escalation by a CSV file",
        &["iam-server/tests/people/import.rs a_file_with_a_mistake_or_an_escalation_changes_nothing"],
        FULLY_TESTED,
    ),
    group(
        "53 privilege escalation by SCIM",
        &["iam-server/tests/people/scim.rs scim_requires_the_same_permissions_as_the_rest_api"],
        FULLY_TESTED,
    ),
    group(
        "54 an empty password at the directory",
        &["iam-server/tests/people/ldap.rs only_the_right_password_of_the_right_entry_signs_in"],
        FULLY_TESTED,
    ),
    group(
        "55 LDAP filter injection, and entries named like local users",
        &["iam-server/tests/people/ldap.rs only_the_right_password_of_the_right_entry_signs_in"],
        FULLY_TESTED,
    ),
];

#[test]
fn each_attack_group_names_existing_tests_or_what_is_untested() {
    let aegis = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    for (number, group) in (1..).zip(&GROUPS) {
        assert!(group.name.starts_with(&format!("{number} ")), "{}", group.name);
        assert!(
            !group.tests.is_empty() || !group.untested.is_empty(),
            "{}",
            group.name
        );
        for test in group.tests {
            let (file, function) = test.split_once(' ').unwrap();
            let text = std::fs::read_to_string(aegis.join(file)).unwrap();
            assert!(
                text.contains(&format!("fn {function}(")),
                "{}: there is no {test}",
                group.name
            );
        }
    }
}

/// The server checks the password of an unknown user against a dummy hash. Otherwise it would reject unknown
/// usernames a hundred times faster than known ones.
#[tokio::test]
async fn an_unknown_name_takes_as_long_as_a_known_one() {
    let (server, _) = bootstrapped().await;
    let time_failed_sign_in = async |name: &str| {
        let body = json!({"username": name, "password": "wrong wrong"});
        let started_at = Instant::now();
        assert_eq!(server.post("/v1/sessions", None, &body).await.status, 401);
        started_at.elapsed()
    };
    let mut known_times = Vec::new();
    let mut unknown_times = Vec::new();

    // Five attempts per name stay below the throttling, which starts after six failures.
    for _ in 0..5 {
        // Alternate, so that load from other tests affects both measurements equally.
        known_times.push(time_failed_sign_in("root").await);
        unknown_times.push(time_failed_sign_in("nobody-here").await);
    }

    let median = |mut times: Vec<Duration>| {
        times.sort();
        times[times.len() / 2]
    };
    let known = median(known_times);
    let unknown = median(unknown_times);

    // The medians differ by less than a factor of five.
    assert!(unknown * 5 > known, "{known:?} and {unknown:?}");
    assert!(known * 5 > unknown, "{known:?} and {unknown:?}");
}

#[tokio::test]
async fn huge_and_deep_requests_are_refused() {
    let (server, root) = bootstrapped().await;
    let deep_json = format!("{}{}", "[".repeat(30_000), "]".repeat(30_000));
    let members: Vec<String> = (0..1001).map(|n| format!("user/u{n}")).collect();
    let wide_condition = json!({"any": (0..2000).map(|_| json!({"mfa_within_s": 1})).collect::<Vec<_>>()});
    for (method, path, body) in [
        ("POST", "/v1/users", deep_json.clone()),
        (
            "POST",
            "/access/v1/evaluation",
            format!("{{\"context\":{deep_json}}}"),
        ),
        (
            "PUT",
            "/v1/groups/many",
            json!({ "members": members }).to_string(),
        ),
        (
            "POST",
            "/v1/bindings",
            json!({"subject": "user/root", "role": "viewer", "on": "root", "condition": wide_condition})
                .to_string(),
        ),
        // The last two bodies are larger than the limit of 64 KiB.
        (
            "PUT",
            "/v1/groups/long",
            json!({"members": ["x".repeat(70_000)]}).to_string(),
        ),
        (
            "PUT",
            "/v1/groups/padded",
            json!({"members": []}).to_string() + &" ".repeat(1 << 20),
        ),
    ] {
        let started_at = Instant::now();
        let auth = RequestAuth::Token(root.clone());
        let response = server.send_json(method, path, &auth, body).await;
        assert!(
            response.status.is_client_error(),
            "{path}: {} {}",
            response.status,
            response.text
        );
        assert!(started_at.elapsed() < Duration::from_secs(10), "{path}");
    }
}

#[tokio::test]
async fn conditions_cannot_be_met_by_request_body_or_bypassed_by_search() {
    let (server, root) = bootstrapped().await;
    let ada = server.create_user(&root, "ada").await;

    // Ada is an administrator only within 15 minutes of using a second factor.
    let grant =
        json!({"subject": "user/ada", "role": "admin", "on": "root", "condition": {"mfa_within_s": 900}});
    let created = server.post("/v1/bindings", Some(&root), &grant).await;
    assert_eq!(created.status, 201, "{}", created.text);

    // Ada has no second factor. Claiming one does not meet the condition.
    let claim = json!({"action": "iam.user.create", "on": "root", "given": {"mfa_age_s": 1}});
    assert_eq!(
        server.post("/v1/check", Some(&ada), &claim).await.json()["allowed"],
        false
    );

    // A search for who may do the same action agrees with the check.
    let subjects = server
        .post(
            "/v1/search/who",
            Some(&root),
            &json!({"action": "iam.user.create", "on": "root"}),
        )
        .await
        .text;
    assert!(subjects.contains("user/root"), "{subjects}");
    assert!(!subjects.contains("user/ada"), "{subjects}");
}

/// An in-memory log writer.
#[derive(Clone, Default)]
struct LogBuffer(Arc<Mutex<Vec<u8>>>);

impl std::io::Write for LogBuffer {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.lock().unwrap().extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

#[tokio::test]
async fn no_secret_is_in_the_log() {
    let log = LogBuffer::default();
    let writer = log.clone();
    let subscriber = tracing_subscriber::fmt()
        .with_max_level(tracing::Level::TRACE)
        .with_writer(move || writer.clone())
        .finish();

    // The subscriber is global, so the output of concurrently running tests is checked too.
    tracing::subscriber::set_global_default(subscriber).unwrap();

    // Use each kind of secret once.
    let server = server().await;
    let root = server.create_first_administrator().await;
    let wrong_password = "canary wrong password";
    let wrong_credentials = json!({"username": "root", "password": wrong_password});
    assert_eq!(
        server.post("/v1/sessions", None, &wrong_credentials).await.status,
        401
    );
    let tokens = server.session_tokens("root").await;
    let refresh = tokens.str("/refresh_token");
    let refresh_form = format!("grant_type=refresh_token&refresh_token={refresh}");
    let successor = server
        .post_form("/oauth2/token", &refresh_form)
        .await
        .str("/refresh_token");
    assert_eq!(server.token_for_credentials(&successor).await.status, 200);

    // Reuse ends the session, which is logged.
    assert_eq!(server.post_form("/oauth2/token", &refresh_form).await.status, 400);

    // Two more kinds of secret: an API key and a device code.
    let api_key = server
        .post("/v1/keys", Some(&root), &json!({"name": "ci"}))
        .await
        .str("/secret");
    let device = server
        .post_form("/oauth2/device_authorization", "client_id=hearth-cli")
        .await;

    // The log has these events, but none of the secrets.
    let text = String::from_utf8(log.0.lock().unwrap().clone()).unwrap();
    for message in ["a sign-in failed", "a session was revoked", "the policy changed"] {
        assert!(
            text.contains(message),
            "an expected log message is missing: {text}"
        );
    }
    // The part after the last dot is a token's signature or random secret, which must not appear even alone.
    let last_segment = |text: String| text.rsplit('.').next().unwrap().to_owned();
    for secret in [
        TOKEN.to_owned(),
        PASSWORD.to_owned(),
        wrong_password.to_owned(),
        last_segment(root),
        last_segment(tokens.str("/access_token")),
        last_segment(refresh),
        last_segment(successor),
        last_segment(api_key),
        last_segment(device.str("/device_code")),
        "PRIVATE KEY".to_owned(),
    ] {
        assert!(!text.contains(&secret), "`{secret}` is in the log");
    }
}

/// A request with both a user's token and a service's certificate is authorized as the user.
#[tokio::test]
async fn a_service_that_forwards_a_request_acts_as_its_user() {
    let (server, root) = bootstrapped().await;
    let ada = server.create_user(&root, "ada").await;
    let get_as = async |path: &str, token: &str| {
        let mut request = Request::get(path)
            .header("authorization", format!("Bearer {token}"))
            .body(Body::empty())
            .unwrap();

        // Every request also carries the certificate with the most privileges.
        request.extensions_mut().insert(PeerIdentity {
            trust_domain: DOMAIN.to_owned(),
            path: "operator/root".to_owned(),
        });
        let response = server.router.clone().oneshot(request).await.unwrap();
        let status = response.status().as_u16();
        let body = to_bytes(response.into_body(), 1 << 20).await.unwrap();
        (status, serde_json::from_slice::<Value>(&body).unwrap())
    };

    // Only Ada's token counts, and she has no role.
    let (_, caller) = get_as("/v1/whoami", &ada).await;
    assert_eq!(caller["subject"], "user/ada");
    let (status, _) = get_as("/v1/users", &ada).await;
    assert_eq!(status, 403);
    let (status, _) = get_as("/v1/users", "nonsense").await;
    assert_eq!(
        status, 401,
        "an invalid token must not fall back to the certificate"
    );
}
