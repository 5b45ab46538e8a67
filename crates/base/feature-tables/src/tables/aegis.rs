//! Aegis's changes since the previous release.

use crate::{Feature, FeatureLevel};

/// The record in Chainfire that stores the cluster's feature level.
pub const FEATURE_LEVEL: Feature = Feature {
    id: "feature-level",
    level: FeatureLevel(2),
    summary: "the cluster's feature level",
    note: "Finalizing ends the possibility of a rollback.",
    stored: &["iam-client::FeatureLevelRecord"],
};

/// The sign-in settings that the previous release drops when it rewrites their record.
pub const SIGN_IN_SETTINGS: Feature = Feature {
    id: "sign-in-settings",
    level: FeatureLevel(2),
    summary: "setting session lifetimes, \"remember me\", default groups or self-registration",
    note: "",
    stored: &[
        "iam-client::SignInSettingsRecord.session_lifetime_s",
        "iam-client::SignInSettingsRecord.session_idle_timeout_s",
        "iam-client::SignInSettingsRecord.remember_me",
        "iam-client::SignInSettingsRecord.remember_me_lifetime_s",
        "iam-client::SignInSettingsRecord.cli_session_lifetime_s",
        "iam-client::SignInSettingsRecord.cli_session_idle_timeout_s",
        "iam-client::SignInSettingsRecord.default_groups",
        "iam-client::SignInSettingsRecord.self_registration",
        "iam-app::BrowserRecord.remembered",
        "iam-app::PendingRegistrationRecord",
    ],
};

/// The mark on an imported address, which the previous release drops when it rewrites a profile.
pub const IMPORTED_EMAIL_SIGN_IN: Feature = Feature {
    id: "imported-email-sign-in",
    level: FeatureLevel(2),
    summary: "sign-in with an unverified email address from a Keycloak realm",
    note: "Repeat the import of each realm after finalizing, so that its users can [sign in with their \
        addresses](users.md#imported-addresses).",
    stored: &[
        "iam-client::ProfileRecord.sign_in_email",
        "iam-app::ImportRecord.email_sign_in",
    ],
};

/// Client scopes, realms and the settings of clients that came with them.
pub const CLIENT_SCOPES: Feature = Feature {
    id: "client-scopes",
    level: FeatureLevel(2),
    summary: "client scopes, realms and a client's further settings",
    note: "Until then, an import from Keycloak leaves out the clients. Afterwards, \
        [import each realm again](moving-from-keycloak.md#realms-from-an-earlier-release).",
    stored: &[
        "iam-app::BrowserOptionsRecord",
        "iam-app::ClientProtocolRecord",
        "iam-app::ClientScopeRecord",
        "iam-app::ClientTokensRecord.protocol",
        "iam-app::Grant.reuses_session",
        "iam-app::NativeClient.needs_new_import",
        "iam-app::NativeClient.protocol",
        "iam-app::NativeClient.service_profile",
        "iam-app::NativeRealm",
        "iam-app::RealmKeyRecord",
        "iam-app::RealmRecord",
        "iam-app::Role.attributes",
        "iam-app::ServiceProfileRecord",
        "iam-client::ClaimTarget",
        "iam-client::ClaimType",
        "iam-client::ClientProtocol",
        "iam-client::ProfileRecord.realm_group",
        "iam-client::RealmGroup",
        "iam-client::RealmGroupKind",
        "iam-client::ScopeAssignment",
        "iam-client::ScopeClaim",
        "iam-client::TokenFormat",
    ],
};

pub(super) const TABLE: &[Feature] = &[
    FEATURE_LEVEL,
    SIGN_IN_SETTINGS,
    IMPORTED_EMAIL_SIGN_IN,
    Feature {
        id: "forward-auth-scripts",
        level: FeatureLevel::PREVIOUS,
        summary: "forward auth for scripts, bearer tokens, CORS preflights and long links",
        note: "A request without a session gets 401 instead of a redirect, unless it is a browser's navigation. Preflights \
            from a client's `--allowed-origin` reach its application. A client's token opens an application that it has as an audience. \
            For tokens and preflights behind nginx, copy the \
            location `/.hearth/check` from [the guide](forward-auth.md#nginx) again.",
        stored: &["iam-app::LongLinkRecord"],
    },
    CLIENT_SCOPES,
    Feature {
        id: "cross-certificates",
        level: FeatureLevel::PREVIOUS,
        summary: "clients with an earlier CA certificate verify the cluster after a CA rotation",
        note: "Upgrade every control-plane node before you replace the CA: an older Aegis omits the cross-certificates.",
        stored: &["iam-app::AuthorityRecord.chain"],
    },
    Feature {
        id: "project-deletion",
        level: FeatureLevel::PREVIOUS,
        summary: "deleting a project that has resources",
        note: "`DELETE /v1/projects/NAME` succeeds, as in `2da93797`, and can be [undone](projects.md#delete-and-restore). Add \
            `?force=false` to refuse such a project. The CLI and the Terraform provider of every release behave as before. \
            In Rust, call `delete_empty_project` for that; in Go, pass `WithForce(false)` to `DeleteProject`.",
        stored: &[],
    },
];
