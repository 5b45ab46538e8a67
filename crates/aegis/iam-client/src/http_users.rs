//! [`AegisClient`] methods for users, groups, LDAP directories and the sign-in settings.

use std::time::Duration;

use hearth_service::rest::segment;
use reqwest::header::CONTENT_TYPE;
use reqwest::{Method, RequestBuilder};

use crate::AegisClient;
use crate::http_client::Result;
use crate::wire::people::{
    Group, GroupUpdate, ImportOptions, ImportReport, NewPasswordLink, NewSshKey, PasswordLink, ProfileUpdate,
    SshKey, User, UserAttributes, UserCreate, UserExport, UserExportOptions, UserUpdate,
};
use crate::wire::settings::{
    Directory, DirectorySettings, DirectorySync, SignInSettings, SignInSettingsUpdate, SmtpSettings,
    TestEmail,
};
use crate::wire::{GroupMembers, ProjectView};

/// The timeout of calls that change thousands of users, one transaction each.
const BULK_TIMEOUT: Duration = Duration::from_secs(15 * 60);

fn user_path(name: &str, suffix: &str) -> String {
    format!("/v1/users/{}{suffix}", segment(name))
}

fn group_path(name: &str) -> String {
    format!("/v1/groups/{}", segment(name))
}

fn directory_path(name: &str) -> String {
    format!("/v1/directories/{}", segment(name))
}

fn ssh_keys_path(user: Option<&str>) -> String {
    match user {
        Some(user) => user_path(user, "/ssh-keys"),
        None => "/v1/whoami/ssh-keys".to_owned(),
    }
}

impl AegisClient {
    fn upload(&self, method: Method, path: &str, file: Vec<u8>) -> RequestBuilder {
        self.request(method, path)
            .header(CONTENT_TYPE, "application/octet-stream")
            .body(file)
    }

    /// Lists the users with their profiles.
    pub async fn list_users(&self) -> Result<Vec<User>> {
        self.list("/v1/users").await
    }

    /// Gets a user.
    pub async fn get_user(&self, name: &str) -> Result<User> {
        self.get(&user_path(name, "")).await
    }

    /// Creates a user with a profile.
    pub async fn add_user(&self, request: &UserCreate) -> Result<User> {
        self.post("/v1/users", request).await
    }

    /// Updates a user.
    pub async fn update_user(&self, name: &str, update: &UserUpdate) -> Result<User> {
        self.json(self.request(Method::PATCH, &user_path(name, "")).json(update))
            .await
    }

    /// Deletes a user with all credentials and role bindings.
    pub async fn delete_user(&self, name: &str) -> Result<()> {
        self.delete(&user_path(name, "")).await
    }

    /// Creates an invitation or password reset link.
    pub async fn create_password_link(&self, name: &str, request: &NewPasswordLink) -> Result<PasswordLink> {
        self.post(&user_path(name, "/password-link"), request).await
    }

    /// Makes a user an enabled administrator without credentials, creating the user if necessary, and returns
    /// a link for setting the password. Requires the operator's certificate.
    pub async fn recover_administrator(&self, name: &str) -> Result<PasswordLink> {
        self.json(self.request(Method::POST, &user_path(name, "/recover")))
            .await
    }

    /// Creates and updates users from a CSV file or a Keycloak realm export.
    pub async fn import_users(&self, file: Vec<u8>, options: &ImportOptions) -> Result<ImportReport> {
        let request = self.upload(Method::POST, "/v1/user-imports", file);
        self.json(request.query(options).timeout(BULK_TIMEOUT)).await
    }

    /// Exports the users, groups and OAuth clients.
    pub async fn export_users(&self, options: &UserExportOptions) -> Result<UserExport> {
        let request = self.request(Method::POST, "/v1/user-exports");
        self.json(request.json(options).timeout(BULK_TIMEOUT)).await
    }

    /// Gets a user's attributes.
    pub async fn user_attributes(&self, name: &str) -> Result<UserAttributes> {
        self.get(&user_path(name, "/attributes")).await
    }

    /// Replaces a user's attributes.
    pub async fn set_user_attributes(
        &self,
        name: &str,
        attributes: &UserAttributes,
    ) -> Result<UserAttributes> {
        self.json(
            self.request(Method::PUT, &user_path(name, "/attributes"))
                .json(attributes),
        )
        .await
    }

    /// Gets the caller's profile.
    pub async fn profile(&self) -> Result<User> {
        self.get("/v1/whoami/profile").await
    }

    /// Updates the caller's profile.
    pub async fn update_profile(&self, update: &ProfileUpdate) -> Result<User> {
        self.json(self.request(Method::PATCH, "/v1/whoami/profile").json(update))
            .await
    }

    /// Lists a user's SSH keys, or the caller's.
    pub async fn ssh_keys(&self, user: Option<&str>) -> Result<Vec<SshKey>> {
        self.list(&ssh_keys_path(user)).await
    }

    /// Adds an SSH key to a user, or to the caller.
    pub async fn add_ssh_key(&self, user: Option<&str>, request: &NewSshKey) -> Result<SshKey> {
        self.post(&ssh_keys_path(user), request).await
    }

    /// Deletes an SSH key of a user, or of the caller.
    pub async fn delete_ssh_key(&self, user: Option<&str>, id: &str) -> Result<()> {
        self.delete(&format!("{}/{}", ssh_keys_path(user), segment(id)))
            .await
    }

    /// Lists the groups with their full names.
    pub async fn list_groups(&self) -> Result<Vec<Group>> {
        self.list("/v1/groups").await
    }

    /// Gets a group.
    pub async fn get_group(&self, name: &str) -> Result<Group> {
        self.get(&group_path(name)).await
    }

    /// Creates a group or replaces its members.
    pub async fn set_group(&self, name: &str, members: &GroupMembers) -> Result<Group> {
        self.json(self.request(Method::PUT, &group_path(name)).json(members))
            .await
    }

    /// Adds or removes members of a group, or changes its settings.
    pub async fn update_group(&self, name: &str, update: &GroupUpdate) -> Result<Group> {
        self.json(self.request(Method::PATCH, &group_path(name)).json(update))
            .await
    }

    /// Deletes a project, which can be restored with its resources. See also [`Self::delete_empty_project`].
    pub async fn delete_project(&self, name: &str) -> Result<()> {
        self.delete(&format!("/v1/projects/{}", segment(name))).await
    }

    /// Restores the most recently deleted project of that name, under its original ID.
    pub async fn restore_project(&self, name: &str) -> Result<ProjectView> {
        self.json(self.request(Method::POST, &format!("/v1/projects/{}/undelete", segment(name))))
            .await
    }

    /// Deletes an empty organisation.
    pub async fn delete_organisation(&self, name: &str) -> Result<()> {
        self.delete(&format!("/v1/organisations/{}", segment(name))).await
    }

    /// Gets the sign-in settings.
    pub async fn sign_in_settings(&self) -> Result<SignInSettings> {
        self.get("/v1/sign-in-settings").await
    }

    /// Updates the sign-in settings.
    pub async fn update_sign_in_settings(&self, update: &SignInSettingsUpdate) -> Result<SignInSettings> {
        self.json(self.request(Method::PATCH, "/v1/sign-in-settings").json(update))
            .await
    }

    /// Sets the logo of the sign-in pages.
    pub async fn set_logo(&self, image: Vec<u8>) -> Result<()> {
        self.json(self.upload(Method::PUT, "/v1/sign-in-settings/logo", image))
            .await
    }

    /// Removes the logo.
    pub async fn delete_logo(&self) -> Result<()> {
        self.delete("/v1/sign-in-settings/logo").await
    }

    /// Gets the SMTP settings, without the password.
    pub async fn smtp(&self) -> Result<SmtpSettings> {
        self.get("/v1/smtp").await
    }

    /// Replaces the SMTP settings.
    pub async fn set_smtp(&self, settings: &SmtpSettings) -> Result<SmtpSettings> {
        self.json(self.request(Method::PUT, "/v1/smtp").json(settings))
            .await
    }

    /// Deletes the SMTP settings.
    pub async fn delete_smtp(&self) -> Result<()> {
        self.delete("/v1/smtp").await
    }

    /// Sends a test message.
    pub async fn send_test_email(&self, request: &TestEmail) -> Result<()> {
        self.post("/v1/smtp/test", request).await
    }

    /// Lists the LDAP directories.
    pub async fn directories(&self) -> Result<Vec<Directory>> {
        self.list("/v1/directories").await
    }

    /// Gets an LDAP directory.
    pub async fn directory(&self, name: &str) -> Result<Directory> {
        self.get(&directory_path(name)).await
    }

    /// Adds an LDAP directory or replaces its settings.
    pub async fn set_directory(&self, name: &str, settings: &DirectorySettings) -> Result<Directory> {
        self.json(
            self.request(Method::PUT, &directory_path(name))
                .json(settings)
                .timeout(BULK_TIMEOUT),
        )
        .await
    }

    /// Synchronizes users and groups with an LDAP directory now.
    pub async fn sync_directory(&self, name: &str) -> Result<DirectorySync> {
        let request = self.request(Method::POST, &format!("{}/sync", directory_path(name)));
        self.json(request.timeout(BULK_TIMEOUT)).await
    }

    /// Deletes an LDAP directory and disables its users.
    pub async fn delete_directory(&self, name: &str) -> Result<()> {
        let request = self.request(Method::DELETE, &directory_path(name));
        self.json(request.timeout(BULK_TIMEOUT)).await
    }
}
