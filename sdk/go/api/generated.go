// Code generated from used.txt and openapi/*.json by "go generate". DO NOT EDIT.

package api

import "context"

// CreateProject calls POST /v1/projects.
func (c *Client) CreateProject(ctx context.Context, body NewProject) (*ProjectView, error) {
	return call[ProjectView](ctx, c, request{service: "aegis", method: "POST", path: []string{"v1", "projects"}, body: body})
}

// GetProject calls GET /v1/projects/{project}.
func (c *Client) GetProject(ctx context.Context, project string) (*ProjectView, error) {
	return call[ProjectView](ctx, c, request{service: "aegis", method: "GET", path: []string{"v1", "projects", project}})
}

// ListProjects calls GET /v1/projects. It takes [WithPageToken].
func (c *Client) ListProjects(ctx context.Context, query ...Param) (*PageProjectView, error) {
	return call[PageProjectView](ctx, c, request{service: "aegis", method: "GET", path: []string{"v1", "projects"}, query: query})
}

// MoveProject calls PATCH /v1/projects/{project}.
func (c *Client) MoveProject(ctx context.Context, project string, body ProjectMove) (*ProjectView, error) {
	return call[ProjectView](ctx, c, request{service: "aegis", method: "PATCH", path: []string{"v1", "projects", project}, body: body})
}

// DeleteProject calls DELETE /v1/projects/{project}. It takes [WithForce].
func (c *Client) DeleteProject(ctx context.Context, project string, query ...Param) error {
	return c.do(ctx, request{service: "aegis", method: "DELETE", path: []string{"v1", "projects", project}, query: query}, nil)
}

// GetProjectQuotas calls GET /v1/projects/{project}/quotas.
func (c *Client) GetProjectQuotas(ctx context.Context, project string) (*ResourceQuotas, error) {
	return call[ResourceQuotas](ctx, c, request{service: "aegis", method: "GET", path: []string{"v1", "projects", project, "quotas"}})
}

// CreateBinding calls POST /v1/bindings.
func (c *Client) CreateBinding(ctx context.Context, body NewBinding) (*BindingView, error) {
	return call[BindingView](ctx, c, request{service: "aegis", method: "POST", path: []string{"v1", "bindings"}, body: body})
}

// ListBindings calls GET /v1/bindings. It takes [WithOn] and [WithPageToken].
func (c *Client) ListBindings(ctx context.Context, query ...Param) (*PageBindingView, error) {
	return call[PageBindingView](ctx, c, request{service: "aegis", method: "GET", path: []string{"v1", "bindings"}, query: query})
}

// DeleteBinding calls DELETE /v1/bindings/{binding}.
func (c *Client) DeleteBinding(ctx context.Context, binding string) error {
	return c.do(ctx, request{service: "aegis", method: "DELETE", path: []string{"v1", "bindings", binding}}, nil)
}

// CreateUser calls POST /v1/users.
func (c *Client) CreateUser(ctx context.Context, body NewUser) (*UserView, error) {
	return call[UserView](ctx, c, request{service: "aegis", method: "POST", path: []string{"v1", "users"}, body: body})
}

// GetUser calls GET /v1/users/{user}.
func (c *Client) GetUser(ctx context.Context, user string) (*UserView, error) {
	return call[UserView](ctx, c, request{service: "aegis", method: "GET", path: []string{"v1", "users", user}})
}

// ChangeUser calls PATCH /v1/users/{user}.
func (c *Client) ChangeUser(ctx context.Context, user string, body UserChange) (*UserView, error) {
	return call[UserView](ctx, c, request{service: "aegis", method: "PATCH", path: []string{"v1", "users", user}, body: body})
}

// DeleteUser calls DELETE /v1/users/{user}.
func (c *Client) DeleteUser(ctx context.Context, user string) error {
	return c.do(ctx, request{service: "aegis", method: "DELETE", path: []string{"v1", "users", user}}, nil)
}

// PutGroup calls PUT /v1/groups/{group}.
func (c *Client) PutGroup(ctx context.Context, group string, body GroupMembers) (*GroupView, error) {
	return call[GroupView](ctx, c, request{service: "aegis", method: "PUT", path: []string{"v1", "groups", group}, body: body})
}

// GetGroup calls GET /v1/groups/{group}.
func (c *Client) GetGroup(ctx context.Context, group string) (*GroupView, error) {
	return call[GroupView](ctx, c, request{service: "aegis", method: "GET", path: []string{"v1", "groups", group}})
}

// UpdateGroup calls PATCH /v1/groups/{group}.
func (c *Client) UpdateGroup(ctx context.Context, group string, body GroupUpdate) (*GroupView, error) {
	return call[GroupView](ctx, c, request{service: "aegis", method: "PATCH", path: []string{"v1", "groups", group}, body: body})
}

// DeleteGroup calls DELETE /v1/groups/{group}.
func (c *Client) DeleteGroup(ctx context.Context, group string) error {
	return c.do(ctx, request{service: "aegis", method: "DELETE", path: []string{"v1", "groups", group}}, nil)
}

// CreateServiceAccount calls POST /v1/projects/{project}/service-accounts.
func (c *Client) CreateServiceAccount(ctx context.Context, project string, body NewServiceAccount) (*ServiceAccountView, error) {
	return call[ServiceAccountView](ctx, c, request{service: "aegis", method: "POST", path: []string{"v1", "projects", project, "service-accounts"}, body: body})
}

// ListServiceAccounts calls GET /v1/projects/{project}/service-accounts. It takes [WithPageToken].
func (c *Client) ListServiceAccounts(ctx context.Context, project string, query ...Param) (*PageServiceAccountView, error) {
	return call[PageServiceAccountView](ctx, c, request{service: "aegis", method: "GET", path: []string{"v1", "projects", project, "service-accounts"}, query: query})
}

// DeleteServiceAccount calls DELETE /v1/projects/{project}/service-accounts/{account}.
func (c *Client) DeleteServiceAccount(ctx context.Context, project string, account string) error {
	return c.do(ctx, request{service: "aegis", method: "DELETE", path: []string{"v1", "projects", project, "service-accounts", account}}, nil)
}

// UpdateServiceAccount calls PATCH /v1/projects/{project}/service-accounts/{account}.
func (c *Client) UpdateServiceAccount(ctx context.Context, project string, account string, body ServiceAccountUpdate) (*ServiceAccountView, error) {
	return call[ServiceAccountView](ctx, c, request{service: "aegis", method: "PATCH", path: []string{"v1", "projects", project, "service-accounts", account}, body: body})
}

// CreateRole calls POST /v1/roles.
func (c *Client) CreateRole(ctx context.Context, body NewRole) (*RoleView, error) {
	return call[RoleView](ctx, c, request{service: "aegis", method: "POST", path: []string{"v1", "roles"}, body: body})
}

// GetRole calls GET /v1/roles/{role}.
func (c *Client) GetRole(ctx context.Context, role string) (*RoleView, error) {
	return call[RoleView](ctx, c, request{service: "aegis", method: "GET", path: []string{"v1", "roles", role}})
}

// ChangeRole calls PUT /v1/roles/{role}.
func (c *Client) ChangeRole(ctx context.Context, role string, body RoleChange) (*RoleView, error) {
	return call[RoleView](ctx, c, request{service: "aegis", method: "PUT", path: []string{"v1", "roles", role}, body: body})
}

// DeleteRole calls DELETE /v1/roles/{role}.
func (c *Client) DeleteRole(ctx context.Context, role string) error {
	return c.do(ctx, request{service: "aegis", method: "DELETE", path: []string{"v1", "roles", role}}, nil)
}

// CreateLink calls POST /v1/links.
func (c *Client) CreateLink(ctx context.Context, body Link) error {
	return c.do(ctx, request{service: "aegis", method: "POST", path: []string{"v1", "links"}, body: body}, nil)
}

// ListLinks calls GET /v1/links. It takes [WithSubject].
func (c *Client) ListLinks(ctx context.Context, query ...Param) (*[]Link, error) {
	return call[[]Link](ctx, c, request{service: "aegis", method: "GET", path: []string{"v1", "links"}, query: query})
}

// DeleteLink calls DELETE /v1/links. It takes [WithSubject] and [WithProvider] and [WithSub].
func (c *Client) DeleteLink(ctx context.Context, query ...Param) error {
	return c.do(ctx, request{service: "aegis", method: "DELETE", path: []string{"v1", "links"}, query: query}, nil)
}

// CreateClientScope calls POST /v1/client-scopes.
func (c *Client) CreateClientScope(ctx context.Context, body ClientScopeCreate) (*ClientScope, error) {
	return call[ClientScope](ctx, c, request{service: "aegis", method: "POST", path: []string{"v1", "client-scopes"}, body: body})
}

// GetClientScope calls GET /v1/client-scopes/{scope}.
func (c *Client) GetClientScope(ctx context.Context, scope string) (*ClientScope, error) {
	return call[ClientScope](ctx, c, request{service: "aegis", method: "GET", path: []string{"v1", "client-scopes", scope}})
}

// UpdateClientScope calls PATCH /v1/client-scopes/{scope}.
func (c *Client) UpdateClientScope(ctx context.Context, scope string, body ClientScopeUpdate) (*ClientScope, error) {
	return call[ClientScope](ctx, c, request{service: "aegis", method: "PATCH", path: []string{"v1", "client-scopes", scope}, body: body,
		writeBack: &writeBack{[]string{"v1", "client-scopes", scope}, []part{{"claims", "claims", known[[]ScopeClaim]}}}})
}

// DeleteClientScope calls DELETE /v1/client-scopes/{scope}.
func (c *Client) DeleteClientScope(ctx context.Context, scope string) error {
	return c.do(ctx, request{service: "aegis", method: "DELETE", path: []string{"v1", "client-scopes", scope}}, nil)
}

type BindingView struct {
	ID        string     `json:"id"`
	Subject   string     `json:"subject"`
	Role      string     `json:"role"`
	On        string     `json:"on"`
	Condition *Condition `json:"condition,omitzero"`
}

type ClientScope struct {
	Name                string       `json:"name"`
	Realm               *string      `json:"realm,omitzero"`
	Description         string       `json:"description"`
	Claims              []ScopeClaim `json:"claims"`
	Audiences           []string     `json:"audiences"`
	RequiredRoles       []string     `json:"required_roles"`
	Assignment          string       `json:"assignment"`
	IncludeInTokenScope bool         `json:"include_in_token_scope"`
}

type ClientScopeCreate struct {
	Name                string       `json:"name"`
	Realm               *string      `json:"realm,omitzero"`
	Description         *string      `json:"description,omitzero"`
	Claims              []ScopeClaim `json:"claims,omitzero"`
	Audiences           []string     `json:"audiences,omitzero"`
	RequiredRoles       []string     `json:"required_roles,omitzero"`
	Assignment          *string      `json:"assignment,omitzero"`
	IncludeInTokenScope *bool        `json:"include_in_token_scope,omitzero"`
}

type ClientScopeUpdate struct {
	Description         *string      `json:"description,omitzero"`
	Claims              []ScopeClaim `json:"claims,omitzero"`
	Audiences           []string     `json:"audiences,omitzero"`
	RequiredRoles       []string     `json:"required_roles,omitzero"`
	Assignment          *string      `json:"assignment,omitzero"`
	IncludeInTokenScope *bool        `json:"include_in_token_scope,omitzero"`
}

type Condition struct {
	Hours      *ConditionHours   `json:"hours,omitzero"`
	MFAWithinS *int64            `json:"mfa_within_s,omitzero"`
	NamePrefix *string           `json:"name_prefix,omitzero"`
	Networks   []string          `json:"networks,omitzero"`
	NotAfterS  *int64            `json:"not_after_s,omitzero"`
	NotBeforeS *int64            `json:"not_before_s,omitzero"`
	NotTags    map[string]string `json:"not_tags,omitzero"`
	Tags       map[string]string `json:"tags,omitzero"`
}

type ConditionHours struct {
	From  int64 `json:"from"`
	Until int64 `json:"until"`
}

type GroupMembers struct {
	Members []string `json:"members"`
}

type GroupUpdate struct {
	RequireMFA *bool `json:"require_mfa,omitzero"`
}

type GroupView struct {
	ID          string   `json:"id"`
	Name        string   `json:"name"`
	DisplayName *string  `json:"display_name,omitzero"`
	Members     []string `json:"members"`
	RequireMFA  *bool    `json:"require_mfa,omitzero"`
}

type Link struct {
	Subject  string `json:"subject"`
	Provider string `json:"provider"`
	Sub      string `json:"sub"`
}

type NewBinding struct {
	Subject   string     `json:"subject"`
	Role      string     `json:"role"`
	On        string     `json:"on"`
	Condition *Condition `json:"condition,omitzero"`
}

type NewProject struct {
	Name         string            `json:"name"`
	Organisation *string           `json:"organisation,omitzero"`
	Folder       *string           `json:"folder,omitzero"`
	Labels       map[string]string `json:"labels,omitzero"`
}

type NewRole struct {
	Name    string   `json:"name"`
	Actions []string `json:"actions"`
	On      *string  `json:"on,omitzero"`
}

type NewServiceAccount struct {
	Name   string            `json:"name"`
	Labels map[string]string `json:"labels,omitzero"`
}

type NewUser struct {
	Name        string  `json:"name"`
	Email       *string `json:"email,omitzero"`
	DisplayName *string `json:"display_name,omitzero"`
	GivenName   *string `json:"given_name,omitzero"`
	FamilyName  *string `json:"family_name,omitzero"`
	RequireMFA  *bool   `json:"require_mfa,omitzero"`
}

type PageBindingView struct {
	Items         []PageBindingViewItems `json:"items"`
	NextPageToken *string                `json:"next_page_token,omitzero"`
}

type PageBindingViewItems struct {
	ID        string     `json:"id"`
	Subject   string     `json:"subject"`
	Role      string     `json:"role"`
	On        string     `json:"on"`
	Condition *Condition `json:"condition,omitzero"`
}

type PageProjectView struct {
	Items         []PageProjectViewItems `json:"items"`
	NextPageToken *string                `json:"next_page_token,omitzero"`
}

type PageProjectViewItems struct {
	ID           string  `json:"id"`
	Name         string  `json:"name"`
	Organisation string  `json:"organisation"`
	Folder       *string `json:"folder,omitzero"`
}

type PageServiceAccountView struct {
	Items         []PageServiceAccountViewItems `json:"items"`
	NextPageToken *string                       `json:"next_page_token,omitzero"`
}

type PageServiceAccountViewItems struct {
	ID     string            `json:"id"`
	Name   string            `json:"name"`
	Labels map[string]string `json:"labels,omitzero"`
}

type ProjectMove struct {
	Organisation *string            `json:"organisation,omitzero"`
	Folder       *string            `json:"folder,omitzero"`
	Labels       map[string]*string `json:"labels,omitzero"`
}

type ProjectView struct {
	ID           string            `json:"id"`
	Name         string            `json:"name"`
	Organisation string            `json:"organisation"`
	Folder       *string           `json:"folder,omitzero"`
	Labels       map[string]string `json:"labels,omitzero"`
}

type ResourceQuotas struct {
	Warnings []string `json:"warnings"`
}

type RoleChange struct {
	Actions []string `json:"actions"`
}

type RoleView struct {
	Name    string   `json:"name"`
	Actions []string `json:"actions"`
	Owner   *string  `json:"owner,omitzero"`
}

type ScopeClaim struct {
	Name   string   `json:"name"`
	Source string   `json:"source"`
	Tokens []string `json:"tokens,omitzero"`
	Type   *string  `json:"type,omitzero"`
	Prefix *string  `json:"prefix,omitzero"`
}

type ServiceAccountUpdate struct {
	Labels map[string]*string `json:"labels,omitzero"`
}

type ServiceAccountView struct {
	ID     string            `json:"id"`
	Name   string            `json:"name"`
	Labels map[string]string `json:"labels,omitzero"`
}

type UserChange struct {
	Email       *string `json:"email,omitzero"`
	DisplayName *string `json:"display_name,omitzero"`
	GivenName   *string `json:"given_name,omitzero"`
	FamilyName  *string `json:"family_name,omitzero"`
	RequireMFA  *bool   `json:"require_mfa,omitzero"`
	Disabled    *bool   `json:"disabled,omitzero"`
}

type UserView struct {
	ID          string  `json:"id"`
	Name        string  `json:"name"`
	Username    *string `json:"username,omitzero"`
	Email       *string `json:"email,omitzero"`
	DisplayName *string `json:"display_name,omitzero"`
	GivenName   *string `json:"given_name,omitzero"`
	FamilyName  *string `json:"family_name,omitzero"`
	RequireMFA  *bool   `json:"require_mfa,omitzero"`
	Disabled    bool    `json:"disabled"`
}

// GetOperation calls GET /v1/projects/{project}/operations/{operation}.
func (c *Client) GetOperation(ctx context.Context, project string, operation string) (*Operation, error) {
	return call[Operation](ctx, c, request{service: "plasmavmc", method: "GET", path: []string{"v1", "projects", project, "operations", operation}})
}

// ListOperations calls GET /v1/projects/{project}/operations. It takes [WithPageToken] and [WithFieldSelector].
func (c *Client) ListOperations(ctx context.Context, project string, query ...Param) (*OperationList, error) {
	return call[OperationList](ctx, c, request{service: "plasmavmc", method: "GET", path: []string{"v1", "projects", project, "operations"}, query: query})
}

// CreateBackupSchedule calls POST /v1/projects/{project}/backup-schedules.
func (c *Client) CreateBackupSchedule(ctx context.Context, project string, body BackupScheduleCreate) (*BackupSchedule, error) {
	return call[BackupSchedule](ctx, c, request{service: "plasmavmc", method: "POST", path: []string{"v1", "projects", project, "backup-schedules"}, hasDryRun: true, body: body})
}

// GetBackupSchedule calls GET /v1/projects/{project}/backup-schedules/{schedule}.
func (c *Client) GetBackupSchedule(ctx context.Context, project string, schedule string) (*BackupSchedule, error) {
	return call[BackupSchedule](ctx, c, request{service: "plasmavmc", method: "GET", path: []string{"v1", "projects", project, "backup-schedules", schedule}, hasDryRun: true})
}

// UpdateBackupSchedule calls PATCH /v1/projects/{project}/backup-schedules/{schedule}.
func (c *Client) UpdateBackupSchedule(ctx context.Context, project string, schedule string, body BackupScheduleUpdate) (*BackupSchedule, error) {
	return call[BackupSchedule](ctx, c, request{service: "plasmavmc", method: "PATCH", path: []string{"v1", "projects", project, "backup-schedules", schedule}, hasDryRun: true, body: body,
		writeBack: &writeBack{[]string{"v1", "projects", project, "backup-schedules", schedule}, []part{{"retention", "retention", known[BackupRetention]}, {"selection", "selection", known[BackupSelection]}}}})
}

// DeleteBackupSchedule calls DELETE /v1/projects/{project}/backup-schedules/{schedule}.
func (c *Client) DeleteBackupSchedule(ctx context.Context, project string, schedule string) error {
	return c.do(ctx, request{service: "plasmavmc", method: "DELETE", path: []string{"v1", "projects", project, "backup-schedules", schedule}, hasDryRun: true}, nil)
}

// ListProjectImages calls GET /v1/projects/{project}/images. It takes [WithPageToken].
func (c *Client) ListProjectImages(ctx context.Context, project string, query ...Param) (*ProjectImageList, error) {
	return call[ProjectImageList](ctx, c, request{service: "plasmavmc", method: "GET", path: []string{"v1", "projects", project, "images"}, query: query})
}

// ImportProjectImage calls PUT /v1/projects/{project}/images/{name}. It takes [WithSHA256].
func (c *Client) ImportProjectImage(ctx context.Context, project string, name string, upload *Upload, query ...Param) (*ProjectImage, error) {
	return call[ProjectImage](ctx, c, request{service: "plasmavmc", method: "PUT", path: []string{"v1", "projects", project, "images", name}, upload: upload, query: query})
}

// DownloadProjectImage calls POST /v1/projects/{project}/image-downloads.
func (c *Client) DownloadProjectImage(ctx context.Context, project string, body ImageDownload) (*ProjectImage, error) {
	return call[ProjectImage](ctx, c, request{service: "plasmavmc", method: "POST", path: []string{"v1", "projects", project, "image-downloads"}, body: body})
}

// ListCatalogImages calls GET /v1/image-catalog. It takes [WithPageToken].
func (c *Client) ListCatalogImages(ctx context.Context, query ...Param) (*CatalogImageList, error) {
	return call[CatalogImageList](ctx, c, request{service: "plasmavmc", method: "GET", path: []string{"v1", "image-catalog"}, query: query})
}

// DeleteProjectImage calls DELETE /v1/projects/{project}/images/{name}. It takes [WithWhenUnused].
func (c *Client) DeleteProjectImage(ctx context.Context, project string, name string, query ...Param) error {
	return c.do(ctx, request{service: "plasmavmc", method: "DELETE", path: []string{"v1", "projects", project, "images", name}, query: query}, nil)
}

// DeleteImage calls DELETE /v1/images/{name}. It takes [WithWhenUnused].
func (c *Client) DeleteImage(ctx context.Context, name string, query ...Param) error {
	return c.do(ctx, request{service: "plasmavmc", method: "DELETE", path: []string{"v1", "images", name}, query: query}, nil)
}

// UpdateProjectImage calls PATCH /v1/projects/{project}/images/{name}.
func (c *Client) UpdateProjectImage(ctx context.Context, project string, name string, body ImageUpdate) (*ProjectImage, error) {
	return call[ProjectImage](ctx, c, request{service: "plasmavmc", method: "PATCH", path: []string{"v1", "projects", project, "images", name}, body: body})
}

// UpdateImage calls PATCH /v1/images/{name}.
func (c *Client) UpdateImage(ctx context.Context, name string, body ImageUpdate) (*Image, error) {
	return call[Image](ctx, c, request{service: "plasmavmc", method: "PATCH", path: []string{"v1", "images", name}, body: body})
}

// PublishImage calls POST /v1/projects/{project}/images/{name}/publish.
func (c *Client) PublishImage(ctx context.Context, project string, name string) (*ProjectImage, error) {
	return call[ProjectImage](ctx, c, request{service: "plasmavmc", method: "POST", path: []string{"v1", "projects", project, "images", name, "publish"}})
}

// UnpublishImage calls POST /v1/projects/{project}/images/{name}/unpublish.
func (c *Client) UnpublishImage(ctx context.Context, project string, name string) (*ProjectImage, error) {
	return call[ProjectImage](ctx, c, request{service: "plasmavmc", method: "POST", path: []string{"v1", "projects", project, "images", name, "unpublish"}})
}

// CreateVM calls POST /v1/projects/{project}/vms.
func (c *Client) CreateVM(ctx context.Context, project string, body VmCreate) (*Vm, error) {
	return call[Vm](ctx, c, request{service: "plasmavmc", method: "POST", path: []string{"v1", "projects", project, "vms"}, hasDryRun: true, body: body})
}

// GetVM calls GET /v1/projects/{project}/vms/{vm}.
func (c *Client) GetVM(ctx context.Context, project string, vm string) (*Vm, error) {
	return call[Vm](ctx, c, request{service: "plasmavmc", method: "GET", path: []string{"v1", "projects", project, "vms", vm}, hasDryRun: true})
}

// ListVms calls GET /v1/projects/{project}/vms. It takes [WithPageToken] and [WithLabelSelector] and [WithLimit].
func (c *Client) ListVms(ctx context.Context, project string, query ...Param) (*VmList, error) {
	return call[VmList](ctx, c, request{service: "plasmavmc", method: "GET", path: []string{"v1", "projects", project, "vms"}, hasDryRun: true, query: query})
}

// UpdateVM calls PATCH /v1/projects/{project}/vms/{vm}.
func (c *Client) UpdateVM(ctx context.Context, project string, vm string, body VmUpdate) (*Vm, error) {
	return call[Vm](ctx, c, request{service: "plasmavmc", method: "PATCH", path: []string{"v1", "projects", project, "vms", vm}, hasDryRun: true, body: body})
}

// DeleteVM calls DELETE /v1/projects/{project}/vms/{vm}.
func (c *Client) DeleteVM(ctx context.Context, project string, vm string) (*Vm, error) {
	return call[Vm](ctx, c, request{service: "plasmavmc", method: "DELETE", path: []string{"v1", "projects", project, "vms", vm}, hasDryRun: true})
}

// StartVM calls POST /v1/projects/{project}/vms/{vm}/start.
func (c *Client) StartVM(ctx context.Context, project string, vm string) (*Vm, error) {
	return call[Vm](ctx, c, request{service: "plasmavmc", method: "POST", path: []string{"v1", "projects", project, "vms", vm, "start"}, hasDryRun: true})
}

// StopVM calls POST /v1/projects/{project}/vms/{vm}/stop.
func (c *Client) StopVM(ctx context.Context, project string, vm string, body VmStop) (*Vm, error) {
	return call[Vm](ctx, c, request{service: "plasmavmc", method: "POST", path: []string{"v1", "projects", project, "vms", vm, "stop"}, hasDryRun: true, body: body})
}

// RebootVM calls POST /v1/projects/{project}/vms/{vm}/reboot.
func (c *Client) RebootVM(ctx context.Context, project string, vm string, body VmReboot) (*Vm, error) {
	return call[Vm](ctx, c, request{service: "plasmavmc", method: "POST", path: []string{"v1", "projects", project, "vms", vm, "reboot"}, hasDryRun: true, body: body})
}

// ResumeVM calls POST /v1/projects/{project}/vms/{vm}/resume.
func (c *Client) ResumeVM(ctx context.Context, project string, vm string) (*Vm, error) {
	return call[Vm](ctx, c, request{service: "plasmavmc", method: "POST", path: []string{"v1", "projects", project, "vms", vm, "resume"}, hasDryRun: true})
}

// CloneVM calls POST /v1/projects/{project}/vms/{vm}/clone.
func (c *Client) CloneVM(ctx context.Context, project string, vm string, body VmClone) (*Vm, error) {
	return call[Vm](ctx, c, request{service: "plasmavmc", method: "POST", path: []string{"v1", "projects", project, "vms", vm, "clone"}, hasDryRun: true, body: body})
}

// RebuildVM calls POST /v1/projects/{project}/vms/{vm}/rebuild.
func (c *Client) RebuildVM(ctx context.Context, project string, vm string, body VmRebuild) (*Vm, error) {
	return call[Vm](ctx, c, request{service: "plasmavmc", method: "POST", path: []string{"v1", "projects", project, "vms", vm, "rebuild"}, hasDryRun: true, body: body})
}

// GetGuest calls GET /v1/projects/{project}/vms/{vm}/guest.
func (c *Client) GetGuest(ctx context.Context, project string, vm string) (*GuestInfo, error) {
	return call[GuestInfo](ctx, c, request{service: "plasmavmc", method: "GET", path: []string{"v1", "projects", project, "vms", vm, "guest"}})
}

// SetVMSecurityGroups calls PUT /v1/projects/{project}/vms/{vm}/security-groups.
func (c *Client) SetVMSecurityGroups(ctx context.Context, project string, vm string, body VmSecurityGroups) (*Vm, error) {
	return call[Vm](ctx, c, request{service: "plasmavmc", method: "PUT", path: []string{"v1", "projects", project, "vms", vm, "security-groups"}, hasDryRun: true, body: body})
}

// InsertCdrom calls PUT /v1/projects/{project}/vms/{vm}/cdroms/{drive}.
func (c *Client) InsertCdrom(ctx context.Context, project string, vm string, drive string, body CdromInsert) (*Vm, error) {
	return call[Vm](ctx, c, request{service: "plasmavmc", method: "PUT", path: []string{"v1", "projects", project, "vms", vm, "cdroms", drive}, hasDryRun: true, body: body})
}

// EjectCdrom calls DELETE /v1/projects/{project}/vms/{vm}/cdroms/{drive}.
func (c *Client) EjectCdrom(ctx context.Context, project string, vm string, drive string) (*Vm, error) {
	return call[Vm](ctx, c, request{service: "plasmavmc", method: "DELETE", path: []string{"v1", "projects", project, "vms", vm, "cdroms", drive}, hasDryRun: true})
}

// GetContainerOutput calls GET /v1/projects/{project}/vms/{vm}/output. It takes [WithOffset] and [WithWaitS].
func (c *Client) GetContainerOutput(ctx context.Context, project string, vm string, query ...Param) (*Output, error) {
	return call[Output](ctx, c, request{service: "plasmavmc", method: "GET", path: []string{"v1", "projects", project, "vms", vm, "output"}, query: query})
}

// SignalContainer calls POST /v1/projects/{project}/vms/{vm}/signal.
func (c *Client) SignalContainer(ctx context.Context, project string, vm string, body SignalRequest) error {
	return c.do(ctx, request{service: "plasmavmc", method: "POST", path: []string{"v1", "projects", project, "vms", vm, "signal"}, body: body}, nil)
}

// AddNIC calls POST /v1/projects/{project}/vms/{vm}/nics.
func (c *Client) AddNIC(ctx context.Context, project string, vm string, body NicCreate) (*Vm, error) {
	return call[Vm](ctx, c, request{service: "plasmavmc", method: "POST", path: []string{"v1", "projects", project, "vms", vm, "nics"}, hasDryRun: true, body: body})
}

// UpdateNIC calls PATCH /v1/projects/{project}/vms/{vm}/nics/{index}.
func (c *Client) UpdateNIC(ctx context.Context, project string, vm string, index string, body NicUpdate) (*Vm, error) {
	return call[Vm](ctx, c, request{service: "plasmavmc", method: "PATCH", path: []string{"v1", "projects", project, "vms", vm, "nics", index}, hasDryRun: true, body: body,
		writeBack: &writeBack{[]string{"v1", "projects", project, "vms", vm, "nics", index}, []part{{"allowed_addresses", "allowed_addresses", known[[]AllowedAddress]}}}})
}

// RemoveNIC calls DELETE /v1/projects/{project}/vms/{vm}/nics/{index}.
func (c *Client) RemoveNIC(ctx context.Context, project string, vm string, index string) (*Vm, error) {
	return call[Vm](ctx, c, request{service: "plasmavmc", method: "DELETE", path: []string{"v1", "projects", project, "vms", vm, "nics", index}, hasDryRun: true})
}

// CreateVolume calls POST /v1/projects/{project}/volumes.
func (c *Client) CreateVolume(ctx context.Context, project string, body VolumeCreate) (*Volume, error) {
	return call[Volume](ctx, c, request{service: "plasmavmc", method: "POST", path: []string{"v1", "projects", project, "volumes"}, hasDryRun: true, body: body})
}

// GetVolume calls GET /v1/projects/{project}/volumes/{volume}.
func (c *Client) GetVolume(ctx context.Context, project string, volume string) (*Volume, error) {
	return call[Volume](ctx, c, request{service: "plasmavmc", method: "GET", path: []string{"v1", "projects", project, "volumes", volume}, hasDryRun: true})
}

// ListVolumes calls GET /v1/projects/{project}/volumes. It takes [WithPageToken].
func (c *Client) ListVolumes(ctx context.Context, project string, query ...Param) (*VolumeList, error) {
	return call[VolumeList](ctx, c, request{service: "plasmavmc", method: "GET", path: []string{"v1", "projects", project, "volumes"}, hasDryRun: true, query: query})
}

// UpdateVolume calls PATCH /v1/projects/{project}/volumes/{volume}.
func (c *Client) UpdateVolume(ctx context.Context, project string, volume string, body VolumeUpdate) (*Volume, error) {
	return call[Volume](ctx, c, request{service: "plasmavmc", method: "PATCH", path: []string{"v1", "projects", project, "volumes", volume}, hasDryRun: true, body: body})
}

// ResizeVolume calls POST /v1/projects/{project}/volumes/{volume}/resize.
func (c *Client) ResizeVolume(ctx context.Context, project string, volume string, body VolumeResize) (*Volume, error) {
	return call[Volume](ctx, c, request{service: "plasmavmc", method: "POST", path: []string{"v1", "projects", project, "volumes", volume, "resize"}, hasDryRun: true, body: body})
}

// MoveVolume calls POST /v1/projects/{project}/volumes/{volume}/move.
func (c *Client) MoveVolume(ctx context.Context, project string, volume string, body DiskMove) (*Volume, error) {
	return call[Volume](ctx, c, request{service: "plasmavmc", method: "POST", path: []string{"v1", "projects", project, "volumes", volume, "move"}, hasDryRun: true, body: body})
}

// MoveRootDisk calls POST /v1/projects/{project}/vms/{vm}/move-disk.
func (c *Client) MoveRootDisk(ctx context.Context, project string, vm string, body DiskMove) (*Vm, error) {
	return call[Vm](ctx, c, request{service: "plasmavmc", method: "POST", path: []string{"v1", "projects", project, "vms", vm, "move-disk"}, hasDryRun: true, body: body})
}

// SetReplication calls PUT /v1/projects/{project}/vms/{vm}/replication.
func (c *Client) SetReplication(ctx context.Context, project string, vm string, body ReplicationSettings) (*Vm, error) {
	return call[Vm](ctx, c, request{service: "plasmavmc", method: "PUT", path: []string{"v1", "projects", project, "vms", vm, "replication"}, hasDryRun: true, body: body})
}

// DeleteReplication calls DELETE /v1/projects/{project}/vms/{vm}/replication.
func (c *Client) DeleteReplication(ctx context.Context, project string, vm string) (*Vm, error) {
	return call[Vm](ctx, c, request{service: "plasmavmc", method: "DELETE", path: []string{"v1", "projects", project, "vms", vm, "replication"}, hasDryRun: true})
}

// DeleteVolume calls DELETE /v1/projects/{project}/volumes/{volume}.
func (c *Client) DeleteVolume(ctx context.Context, project string, volume string) (*Volume, error) {
	return call[Volume](ctx, c, request{service: "plasmavmc", method: "DELETE", path: []string{"v1", "projects", project, "volumes", volume}, hasDryRun: true})
}

// AttachVolume calls POST /v1/projects/{project}/volumes/{volume}/attach.
func (c *Client) AttachVolume(ctx context.Context, project string, volume string, body VolumeAttach) (*Volume, error) {
	return call[Volume](ctx, c, request{service: "plasmavmc", method: "POST", path: []string{"v1", "projects", project, "volumes", volume, "attach"}, hasDryRun: true, body: body})
}

// DetachVolume calls POST /v1/projects/{project}/volumes/{volume}/detach.
func (c *Client) DetachVolume(ctx context.Context, project string, volume string) (*Volume, error) {
	return call[Volume](ctx, c, request{service: "plasmavmc", method: "POST", path: []string{"v1", "projects", project, "volumes", volume, "detach"}, hasDryRun: true})
}

// CreateNetwork calls POST /v1/projects/{project}/networks.
func (c *Client) CreateNetwork(ctx context.Context, project string, body NetworkCreate) (*Network, error) {
	return call[Network](ctx, c, request{service: "plasmavmc", method: "POST", path: []string{"v1", "projects", project, "networks"}, hasDryRun: true, body: body})
}

// GetNetwork calls GET /v1/projects/{project}/networks/{network}.
func (c *Client) GetNetwork(ctx context.Context, project string, network string) (*Network, error) {
	return call[Network](ctx, c, request{service: "plasmavmc", method: "GET", path: []string{"v1", "projects", project, "networks", network}, hasDryRun: true})
}

// UpdateNetwork calls PATCH /v1/projects/{project}/networks/{network}.
func (c *Client) UpdateNetwork(ctx context.Context, project string, network string, body NetworkUpdate) (*Network, error) {
	return call[Network](ctx, c, request{service: "plasmavmc", method: "PATCH", path: []string{"v1", "projects", project, "networks", network}, hasDryRun: true, body: body})
}

// DeleteNetwork calls DELETE /v1/projects/{project}/networks/{network}.
func (c *Client) DeleteNetwork(ctx context.Context, project string, network string) error {
	return c.do(ctx, request{service: "plasmavmc", method: "DELETE", path: []string{"v1", "projects", project, "networks", network}, hasDryRun: true}, nil)
}

// DeleteNetworkWith calls DELETE /v1/projects/{project}/networks/{network}. It takes [WithWhenUnused].
func (c *Client) DeleteNetworkWith(ctx context.Context, project string, network string, query ...Param) error {
	return c.do(ctx, request{service: "plasmavmc", method: "DELETE", path: []string{"v1", "projects", project, "networks", network}, hasDryRun: true, query: query}, nil)
}

// CreateBridgedNetwork calls POST /v1/bridged-networks.
func (c *Client) CreateBridgedNetwork(ctx context.Context, body BridgedNetworkCreate) (*BridgedNetwork, error) {
	return call[BridgedNetwork](ctx, c, request{service: "plasmavmc", method: "POST", path: []string{"v1", "bridged-networks"}, hasDryRun: true, body: body})
}

// GetBridgedNetwork calls GET /v1/bridged-networks/{network}.
func (c *Client) GetBridgedNetwork(ctx context.Context, network string) (*BridgedNetwork, error) {
	return call[BridgedNetwork](ctx, c, request{service: "plasmavmc", method: "GET", path: []string{"v1", "bridged-networks", network}, hasDryRun: true})
}

// UpdateBridgedNetwork calls PUT /v1/bridged-networks/{network}.
func (c *Client) UpdateBridgedNetwork(ctx context.Context, network string, body BridgedNetworkConfig) (*BridgedNetwork, error) {
	return call[BridgedNetwork](ctx, c, request{service: "plasmavmc", method: "PUT", path: []string{"v1", "bridged-networks", network}, hasDryRun: true, body: body,
		writeBack: &writeBack{[]string{"v1", "bridged-networks", network}, []part{{"", "config", known[BridgedNetworkConfig]}, {"grants", "grants", known[BridgedGrants]}}}})
}

// DeleteBridgedNetwork calls DELETE /v1/bridged-networks/{network}.
func (c *Client) DeleteBridgedNetwork(ctx context.Context, network string) error {
	return c.do(ctx, request{service: "plasmavmc", method: "DELETE", path: []string{"v1", "bridged-networks", network}, hasDryRun: true}, nil)
}

// CreateDeviceMapping calls POST /v1/device-mappings.
func (c *Client) CreateDeviceMapping(ctx context.Context, body DeviceMappingCreate) (*DeviceMapping, error) {
	return call[DeviceMapping](ctx, c, request{service: "plasmavmc", method: "POST", path: []string{"v1", "device-mappings"}, hasDryRun: true, body: body})
}

// GetDeviceMapping calls GET /v1/device-mappings/{mapping}.
func (c *Client) GetDeviceMapping(ctx context.Context, mapping string) (*DeviceMapping, error) {
	return call[DeviceMapping](ctx, c, request{service: "plasmavmc", method: "GET", path: []string{"v1", "device-mappings", mapping}, hasDryRun: true})
}

// UpdateDeviceMapping calls PUT /v1/device-mappings/{mapping}.
func (c *Client) UpdateDeviceMapping(ctx context.Context, mapping string, body DeviceMappingConfig) (*DeviceMapping, error) {
	return call[DeviceMapping](ctx, c, request{service: "plasmavmc", method: "PUT", path: []string{"v1", "device-mappings", mapping}, hasDryRun: true, body: body,
		writeBack: &writeBack{[]string{"v1", "device-mappings", mapping}, []part{{"", "config", known[DeviceMappingConfig]}}}})
}

// DeleteDeviceMapping calls DELETE /v1/device-mappings/{mapping}.
func (c *Client) DeleteDeviceMapping(ctx context.Context, mapping string) error {
	return c.do(ctx, request{service: "plasmavmc", method: "DELETE", path: []string{"v1", "device-mappings", mapping}, hasDryRun: true}, nil)
}

// CreateIPPool calls POST /v1/ip-pools.
func (c *Client) CreateIPPool(ctx context.Context, body IpPoolCreate) (*IpPool, error) {
	return call[IpPool](ctx, c, request{service: "plasmavmc", method: "POST", path: []string{"v1", "ip-pools"}, hasDryRun: true, body: body})
}

// GetIPPool calls GET /v1/ip-pools/{pool}.
func (c *Client) GetIPPool(ctx context.Context, pool string) (*IpPool, error) {
	return call[IpPool](ctx, c, request{service: "plasmavmc", method: "GET", path: []string{"v1", "ip-pools", pool}, hasDryRun: true})
}

// UpdateIPPool calls PATCH /v1/ip-pools/{pool}.
func (c *Client) UpdateIPPool(ctx context.Context, pool string, body IpPoolUpdate) (*IpPool, error) {
	return call[IpPool](ctx, c, request{service: "plasmavmc", method: "PATCH", path: []string{"v1", "ip-pools", pool}, hasDryRun: true, body: body})
}

// DeleteIPPool calls DELETE /v1/ip-pools/{pool}.
func (c *Client) DeleteIPPool(ctx context.Context, pool string) error {
	return c.do(ctx, request{service: "plasmavmc", method: "DELETE", path: []string{"v1", "ip-pools", pool}, hasDryRun: true}, nil)
}

// CreateFloatingIP calls POST /v1/projects/{project}/floating-ips.
func (c *Client) CreateFloatingIP(ctx context.Context, project string, body FloatingIpCreate) (*FloatingIp, error) {
	return call[FloatingIp](ctx, c, request{service: "plasmavmc", method: "POST", path: []string{"v1", "projects", project, "floating-ips"}, hasDryRun: true, body: body})
}

// ListFloatingIps calls GET /v1/projects/{project}/floating-ips. It takes [WithPageToken].
func (c *Client) ListFloatingIps(ctx context.Context, project string, query ...Param) (*FloatingIpList, error) {
	return call[FloatingIpList](ctx, c, request{service: "plasmavmc", method: "GET", path: []string{"v1", "projects", project, "floating-ips"}, query: query})
}

// GetFloatingIP calls GET /v1/projects/{project}/floating-ips/{floating_ip}.
func (c *Client) GetFloatingIP(ctx context.Context, project string, floatingIP string) (*FloatingIp, error) {
	return call[FloatingIp](ctx, c, request{service: "plasmavmc", method: "GET", path: []string{"v1", "projects", project, "floating-ips", floatingIP}, hasDryRun: true})
}

// UpdateFloatingIP calls PATCH /v1/projects/{project}/floating-ips/{floating_ip}.
func (c *Client) UpdateFloatingIP(ctx context.Context, project string, floatingIP string, body FloatingIpUpdate) (*FloatingIp, error) {
	return call[FloatingIp](ctx, c, request{service: "plasmavmc", method: "PATCH", path: []string{"v1", "projects", project, "floating-ips", floatingIP}, hasDryRun: true, body: body})
}

// AttachFloatingIP calls POST /v1/projects/{project}/floating-ips/{floating_ip}/attach.
func (c *Client) AttachFloatingIP(ctx context.Context, project string, floatingIP string, body FloatingIpAttach) (*FloatingIp, error) {
	return call[FloatingIp](ctx, c, request{service: "plasmavmc", method: "POST", path: []string{"v1", "projects", project, "floating-ips", floatingIP, "attach"}, hasDryRun: true, body: body})
}

// DetachFloatingIP calls POST /v1/projects/{project}/floating-ips/{floating_ip}/detach.
func (c *Client) DetachFloatingIP(ctx context.Context, project string, floatingIP string) (*FloatingIp, error) {
	return call[FloatingIp](ctx, c, request{service: "plasmavmc", method: "POST", path: []string{"v1", "projects", project, "floating-ips", floatingIP, "detach"}, hasDryRun: true})
}

// DeleteFloatingIP calls DELETE /v1/projects/{project}/floating-ips/{floating_ip}.
func (c *Client) DeleteFloatingIP(ctx context.Context, project string, floatingIP string) error {
	return c.do(ctx, request{service: "plasmavmc", method: "DELETE", path: []string{"v1", "projects", project, "floating-ips", floatingIP}, hasDryRun: true}, nil)
}

// CreatePortForward calls POST /v1/projects/{project}/floating-ips/{floating_ip}/forwards.
func (c *Client) CreatePortForward(ctx context.Context, project string, floatingIP string, body PortForwardCreate) (*PortForward, error) {
	return call[PortForward](ctx, c, request{service: "plasmavmc", method: "POST", path: []string{"v1", "projects", project, "floating-ips", floatingIP, "forwards"}, hasDryRun: true, body: body})
}

// DeletePortForward calls DELETE /v1/projects/{project}/floating-ips/{floating_ip}/forwards/{protocol}/{port}.
func (c *Client) DeletePortForward(ctx context.Context, project string, floatingIP string, protocol string, port string) error {
	return c.do(ctx, request{service: "plasmavmc", method: "DELETE", path: []string{"v1", "projects", project, "floating-ips", floatingIP, "forwards", protocol, port}, hasDryRun: true}, nil)
}

// CreateLoadBalancer calls POST /v1/projects/{project}/load-balancers.
func (c *Client) CreateLoadBalancer(ctx context.Context, project string, body LoadBalancerCreate) (*LoadBalancer, error) {
	return call[LoadBalancer](ctx, c, request{service: "plasmavmc", method: "POST", path: []string{"v1", "projects", project, "load-balancers"}, hasDryRun: true, body: body})
}

// GetLoadBalancer calls GET /v1/projects/{project}/load-balancers/{load_balancer}.
func (c *Client) GetLoadBalancer(ctx context.Context, project string, loadBalancer string) (*LoadBalancer, error) {
	return call[LoadBalancer](ctx, c, request{service: "plasmavmc", method: "GET", path: []string{"v1", "projects", project, "load-balancers", loadBalancer}, hasDryRun: true})
}

// ListLoadBalancers calls GET /v1/projects/{project}/load-balancers. It takes [WithPageToken].
func (c *Client) ListLoadBalancers(ctx context.Context, project string, query ...Param) (*LoadBalancerList, error) {
	return call[LoadBalancerList](ctx, c, request{service: "plasmavmc", method: "GET", path: []string{"v1", "projects", project, "load-balancers"}, query: query})
}

// UpdateLoadBalancer calls PATCH /v1/projects/{project}/load-balancers/{load_balancer}.
func (c *Client) UpdateLoadBalancer(ctx context.Context, project string, loadBalancer string, body LoadBalancerUpdate) (*LoadBalancer, error) {
	return call[LoadBalancer](ctx, c, request{service: "plasmavmc", method: "PATCH", path: []string{"v1", "projects", project, "load-balancers", loadBalancer}, hasDryRun: true, body: body,
		writeBack: &writeBack{[]string{"v1", "projects", project, "load-balancers", loadBalancer}, []part{{"health_check", "health_check", known[LoadBalancerHealthCheck]}, {"listeners", "listeners", known[[]LoadBalancerListener]}}}})
}

// DeleteLoadBalancer calls DELETE /v1/projects/{project}/load-balancers/{load_balancer}.
func (c *Client) DeleteLoadBalancer(ctx context.Context, project string, loadBalancer string) error {
	return c.do(ctx, request{service: "plasmavmc", method: "DELETE", path: []string{"v1", "projects", project, "load-balancers", loadBalancer}, hasDryRun: true}, nil)
}

// CreateSecurityGroup calls POST /v1/projects/{project}/security-groups.
func (c *Client) CreateSecurityGroup(ctx context.Context, project string, body SecurityGroupCreate) (*SecurityGroup, error) {
	return call[SecurityGroup](ctx, c, request{service: "plasmavmc", method: "POST", path: []string{"v1", "projects", project, "security-groups"}, hasDryRun: true, body: body})
}

// GetSecurityGroup calls GET /v1/projects/{project}/security-groups/{group}.
func (c *Client) GetSecurityGroup(ctx context.Context, project string, group string) (*SecurityGroup, error) {
	return call[SecurityGroup](ctx, c, request{service: "plasmavmc", method: "GET", path: []string{"v1", "projects", project, "security-groups", group}, hasDryRun: true})
}

// ChangeSecurityRules calls POST /v1/projects/{project}/security-groups/{group}/rules.
func (c *Client) ChangeSecurityRules(ctx context.Context, project string, group string, body SecurityRulesChange) (*SecurityGroup, error) {
	return call[SecurityGroup](ctx, c, request{service: "plasmavmc", method: "POST", path: []string{"v1", "projects", project, "security-groups", group, "rules"}, hasDryRun: true, body: body,
		writeBack: &writeBack{[]string{"v1", "projects", project, "security-groups", group}, []part{{"add", "rules", known[[]SecurityRule]}, {"remove", "rules", known[[]SecurityRule]}}}})
}

// UpdateSecurityGroup calls PATCH /v1/projects/{project}/security-groups/{group}.
func (c *Client) UpdateSecurityGroup(ctx context.Context, project string, group string, body LabelsUpdate) (*SecurityGroup, error) {
	return call[SecurityGroup](ctx, c, request{service: "plasmavmc", method: "PATCH", path: []string{"v1", "projects", project, "security-groups", group}, hasDryRun: true, body: body})
}

// DeleteSecurityGroup calls DELETE /v1/projects/{project}/security-groups/{group}. It takes [WithWhenUnused].
func (c *Client) DeleteSecurityGroup(ctx context.Context, project string, group string, query ...Param) error {
	return c.do(ctx, request{service: "plasmavmc", method: "DELETE", path: []string{"v1", "projects", project, "security-groups", group}, hasDryRun: true, query: query}, nil)
}

// CreatePlacementGroup calls POST /v1/projects/{project}/groups.
func (c *Client) CreatePlacementGroup(ctx context.Context, project string, body GroupCreate) (*Group, error) {
	return call[Group](ctx, c, request{service: "plasmavmc", method: "POST", path: []string{"v1", "projects", project, "groups"}, hasDryRun: true, body: body})
}

// GetPlacementGroup calls GET /v1/projects/{project}/groups/{group}.
func (c *Client) GetPlacementGroup(ctx context.Context, project string, group string) (*Group, error) {
	return call[Group](ctx, c, request{service: "plasmavmc", method: "GET", path: []string{"v1", "projects", project, "groups", group}, hasDryRun: true})
}

// UpdatePlacementGroup calls PATCH /v1/projects/{project}/groups/{group}.
func (c *Client) UpdatePlacementGroup(ctx context.Context, project string, group string, body PlacementGroupUpdate) (*Group, error) {
	return call[Group](ctx, c, request{service: "plasmavmc", method: "PATCH", path: []string{"v1", "projects", project, "groups", group}, hasDryRun: true, body: body})
}

// DeletePlacementGroup calls DELETE /v1/projects/{project}/groups/{group}.
func (c *Client) DeletePlacementGroup(ctx context.Context, project string, group string) error {
	return c.do(ctx, request{service: "plasmavmc", method: "DELETE", path: []string{"v1", "projects", project, "groups", group}, hasDryRun: true}, nil)
}

// DeletePlacementGroupWith calls DELETE /v1/projects/{project}/groups/{group}. It takes [WithWhenUnused].
func (c *Client) DeletePlacementGroupWith(ctx context.Context, project string, group string, query ...Param) error {
	return c.do(ctx, request{service: "plasmavmc", method: "DELETE", path: []string{"v1", "projects", project, "groups", group}, hasDryRun: true, query: query}, nil)
}

// GetQuota calls GET /v1/projects/{project}/quota.
func (c *Client) GetQuota(ctx context.Context, project string) (*Quota, error) {
	return call[Quota](ctx, c, request{service: "plasmavmc", method: "GET", path: []string{"v1", "projects", project, "quota"}, hasDryRun: true})
}

// SetQuota calls PUT /v1/projects/{project}/quota.
func (c *Client) SetQuota(ctx context.Context, project string, body QuotaLimits) (*Quota, error) {
	return call[Quota](ctx, c, request{service: "plasmavmc", method: "PUT", path: []string{"v1", "projects", project, "quota"}, hasDryRun: true, body: body,
		writeBack: &writeBack{[]string{"v1", "projects", project, "quota"}, []part{{"", "limits", known[QuotaLimits]}}}})
}

// GetNetworkQuota calls GET /v1/projects/{project}/network-quota.
func (c *Client) GetNetworkQuota(ctx context.Context, project string) (*NetworkQuota, error) {
	return call[NetworkQuota](ctx, c, request{service: "plasmavmc", method: "GET", path: []string{"v1", "projects", project, "network-quota"}, hasDryRun: true})
}

// SetNetworkQuota calls PUT /v1/projects/{project}/network-quota.
func (c *Client) SetNetworkQuota(ctx context.Context, project string, body NetworkQuotaLimits) (*NetworkQuota, error) {
	return call[NetworkQuota](ctx, c, request{service: "plasmavmc", method: "PUT", path: []string{"v1", "projects", project, "network-quota"}, hasDryRun: true, body: body,
		writeBack: &writeBack{[]string{"v1", "projects", project, "network-quota"}, []part{{"", "limits", known[NetworkQuotaLimits]}}}})
}

type AllowedAddress struct {
	Address string  `json:"address"`
	MAC     *string `json:"mac,omitzero"`
}

type BackupRetention struct {
	KeepLast    *int64 `json:"keep_last,omitzero"`
	KeepHourly  *int64 `json:"keep_hourly,omitzero"`
	KeepDaily   *int64 `json:"keep_daily,omitzero"`
	KeepWeekly  *int64 `json:"keep_weekly,omitzero"`
	KeepMonthly *int64 `json:"keep_monthly,omitzero"`
	KeepYearly  *int64 `json:"keep_yearly,omitzero"`
}

type BackupSchedule struct {
	Schedule       string          `json:"schedule"`
	Target         string          `json:"target"`
	CopyTarget     *string         `json:"copy_target,omitzero"`
	Snapshot       *bool           `json:"snapshot,omitzero"`
	Selection      BackupSelection `json:"selection"`
	ExcludeVolumes []string        `json:"exclude_volumes,omitzero"`
	Verify         bool            `json:"verify"`
	Enabled        bool            `json:"enabled"`
	Retention      BackupRetention `json:"retention"`
}

type BackupScheduleCreate struct {
	Name           string           `json:"name"`
	Schedule       string           `json:"schedule"`
	Target         *string          `json:"target,omitzero"`
	CopyTarget     *string          `json:"copy_target,omitzero"`
	Snapshot       *bool            `json:"snapshot,omitzero"`
	Selection      BackupSelection  `json:"selection"`
	ExcludeVolumes []string         `json:"exclude_volumes,omitzero"`
	Verify         *bool            `json:"verify,omitzero"`
	Retention      *BackupRetention `json:"retention,omitzero"`
}

type BackupScheduleUpdate struct {
	Schedule       *string          `json:"schedule,omitzero"`
	Target         *string          `json:"target,omitzero"`
	CopyTarget     *string          `json:"copy_target,omitzero"`
	Selection      *BackupSelection `json:"selection,omitzero"`
	ExcludeVolumes []string         `json:"exclude_volumes,omitzero"`
	Verify         *bool            `json:"verify,omitzero"`
	Enabled        *bool            `json:"enabled,omitzero"`
	Retention      *BackupRetention `json:"retention,omitzero"`
}

type BackupSelection struct {
	All       *bool             `json:"all,omitzero"`
	Vms       []string          `json:"vms,omitzero"`
	Labels    map[string]string `json:"labels,omitzero"`
	Databases []string          `json:"databases,omitzero"`
}

type BridgedAddresses struct {
	Subnet     string   `json:"subnet"`
	Range      string   `json:"range"`
	Gateway    *string  `json:"gateway,omitzero"`
	DNSServers []string `json:"dns_servers,omitzero"`
}

type BridgedGrants struct {
	StaticRanges    []string `json:"static_ranges,omitzero"`
	Ipv6Prefixes    []string `json:"ipv6_prefixes,omitzero"`
	TrunkVlans      []int64  `json:"trunk_vlans,omitzero"`
	TrustedProjects []string `json:"trusted_projects,omitzero"`
}

type BridgedNetwork struct {
	Name   string               `json:"name"`
	Config BridgedNetworkConfig `json:"config"`
	Grants *BridgedGrants       `json:"grants,omitzero"`
	Nodes  []BridgedNetworkNode `json:"nodes,omitzero"`
}

type BridgedNetworkConfig struct {
	Bridge         *string           `json:"bridge,omitzero"`
	Uplink         *string           `json:"uplink,omitzero"`
	NodeInterfaces map[string]string `json:"node_interfaces,omitzero"`
	Vlan           *int64            `json:"vlan,omitzero"`
	Projects       []string          `json:"projects,omitzero"`
	AllProjects    *bool             `json:"all_projects,omitzero"`
	CustomMacs     *bool             `json:"custom_macs,omitzero"`
	Addresses      *BridgedAddresses `json:"addresses,omitzero"`
	Grants         *BridgedGrants    `json:"grants,omitzero"`
}

type BridgedNetworkCreate struct {
	Name   string               `json:"name"`
	Config BridgedNetworkConfig `json:"config"`
}

type BridgedNetworkNode struct {
	Node   string  `json:"node"`
	State  string  `json:"state"`
	Reason *string `json:"reason,omitzero"`
}

type CatalogImage struct {
	Name string `json:"name"`
	User string `json:"user"`
	URL  string `json:"url"`
}

type CatalogImageList struct {
	Items         []CatalogImage `json:"items"`
	NextPageToken *string        `json:"next_page_token,omitzero"`
}

type Cdrom struct {
	Drive int64  `json:"drive"`
	Image string `json:"image"`
}

type CdromInsert struct {
	Image string `json:"image"`
}

type Container struct {
	Entrypoint []string          `json:"entrypoint,omitzero"`
	Command    []string          `json:"command,omitzero"`
	Env        map[string]string `json:"env,omitzero"`
	User       *string           `json:"user,omitzero"`
	WorkingDir *string           `json:"working_dir,omitzero"`
	StopSignal *string           `json:"stop_signal,omitzero"`
	Mounts     []Mount           `json:"mounts,omitzero"`
}

type ContainerDetails struct {
	Command    []string `json:"command,omitzero"`
	EnvNames   []string `json:"env_names,omitzero"`
	User       *string  `json:"user,omitzero"`
	WorkingDir *string  `json:"working_dir,omitzero"`
	Mounts     []Mount  `json:"mounts,omitzero"`
}

type ContainerImage struct {
	Entrypoint []string          `json:"entrypoint,omitzero"`
	Command    []string          `json:"command,omitzero"`
	Env        map[string]string `json:"env,omitzero"`
	User       *string           `json:"user,omitzero"`
	WorkingDir *string           `json:"working_dir,omitzero"`
	StopSignal *string           `json:"stop_signal,omitzero"`
	Reference  *string           `json:"reference,omitzero"`
}

type DataDisk struct {
	Image     *string `json:"image,omitzero"`
	SizeBytes *int64  `json:"size_bytes,omitzero"`
}

type DeviceMapping struct {
	Name   string              `json:"name"`
	Config DeviceMappingConfig `json:"config"`
}

type DeviceMappingConfig struct {
	Devices     []MappedDevice `json:"devices,omitzero"`
	Projects    []string       `json:"projects,omitzero"`
	AllProjects *bool          `json:"all_projects,omitzero"`
}

type DeviceMappingCreate struct {
	Name   string              `json:"name"`
	Config DeviceMappingConfig `json:"config"`
}

type DiskMove struct {
	Class *string `json:"class,omitzero"`
	Pool  *string `json:"pool,omitzero"`
}

type DiskOptions struct {
	BootIndex         *int64 `json:"boot_index,omitzero"`
	MaxIops           *int64 `json:"max_iops,omitzero"`
	MaxBytesPerSecond *int64 `json:"max_bytes_per_second,omitzero"`
}

type FloatingIp struct {
	Name        string            `json:"name"`
	Pool        string            `json:"pool"`
	Address     string            `json:"address"`
	Description string            `json:"description"`
	VM          *string           `json:"vm,omitzero"`
	NIC         *int64            `json:"nic,omitzero"`
	DNSName     string            `json:"dns_name"`
	Forwards    []PortForward     `json:"forwards"`
	Labels      map[string]string `json:"labels,omitzero"`
}

type FloatingIpAttach struct {
	VM  string `json:"vm"`
	NIC *int64 `json:"nic,omitzero"`
}

type FloatingIpCreate struct {
	Name        string            `json:"name"`
	Pool        *string           `json:"pool,omitzero"`
	Address     *string           `json:"address,omitzero"`
	Description *string           `json:"description,omitzero"`
	VM          *string           `json:"vm,omitzero"`
	NIC         *int64            `json:"nic,omitzero"`
	Labels      map[string]string `json:"labels,omitzero"`
}

type FloatingIpList struct {
	Items         []FloatingIp `json:"items"`
	NextPageToken *string      `json:"next_page_token,omitzero"`
}

type FloatingIpUpdate struct {
	Description *string            `json:"description,omitzero"`
	Labels      map[string]*string `json:"labels,omitzero"`
}

type Group struct {
	Name             string            `json:"name"`
	Rule             string            `json:"rule"`
	Strict           bool              `json:"strict"`
	Labels           map[string]string `json:"labels,omitzero"`
	DeleteWhenUnused *bool             `json:"delete_when_unused,omitzero"`
}

type GroupCreate struct {
	Name   string            `json:"name"`
	Rule   string            `json:"rule"`
	Strict *bool             `json:"strict,omitzero"`
	Labels map[string]string `json:"labels,omitzero"`
}

type PlacementGroupUpdate struct {
	Rule   *string            `json:"rule,omitzero"`
	Strict *bool              `json:"strict,omitzero"`
	Labels map[string]*string `json:"labels,omitzero"`
}

type GuestInfo struct {
	Agent       string  `json:"agent"`
	Boot        string  `json:"boot"`
	BootFailure *string `json:"boot_failure,omitzero"`
	Hostname    *string `json:"hostname,omitzero"`
}

type Image struct {
	Name string `json:"name"`
}

type ImageDefaults struct {
	Kernel      *string         `json:"kernel,omitzero"`
	Container   *ContainerImage `json:"container,omitzero"`
	KernelImage *KernelImage    `json:"kernel_image,omitzero"`
}

type ImageDownload struct {
	Name     string  `json:"name"`
	Catalog  *string `json:"catalog,omitzero"`
	Mirror   *string `json:"mirror,omitzero"`
	URL      *string `json:"url,omitzero"`
	Checksum *string `json:"checksum,omitzero"`
}

type ImageSource struct {
	SHA256 string `json:"sha256"`
}

type ImageUpdate struct {
	Labels map[string]*string `json:"labels,omitzero"`
	Kernel *string            `json:"kernel,omitzero"`
}

type IpPool struct {
	Name        string   `json:"name"`
	Ranges      []string `json:"ranges"`
	Projects    []string `json:"projects"`
	AllProjects bool     `json:"all_projects"`
	Default     bool     `json:"default"`
	Interface   *string  `json:"interface,omitzero"`
	Node        *string  `json:"node,omitzero"`
	Ports       []string `json:"ports,omitzero"`
}

type IpPoolCreate struct {
	Name        string   `json:"name"`
	Ranges      []string `json:"ranges"`
	Projects    []string `json:"projects,omitzero"`
	AllProjects *bool    `json:"all_projects,omitzero"`
	Default     *bool    `json:"default,omitzero"`
	Interface   *string  `json:"interface,omitzero"`
	Node        *string  `json:"node,omitzero"`
	Ports       []string `json:"ports,omitzero"`
}

type IpPoolUpdate struct {
	Ranges      []string `json:"ranges,omitzero"`
	Projects    []string `json:"projects,omitzero"`
	AllProjects *bool    `json:"all_projects,omitzero"`
	Default     *bool    `json:"default,omitzero"`
	Interface   *string  `json:"interface,omitzero"`
	Ports       []string `json:"ports,omitzero"`
}

type KernelImage struct {
	BootArgs *string `json:"boot_args,omitzero"`
}

type LabelsUpdate struct {
	Labels map[string]*string `json:"labels,omitzero"`
}

type LoadBalancer struct {
	Name           string                  `json:"name"`
	Pool           string                  `json:"pool"`
	Address        string                  `json:"address"`
	DNSName        string                  `json:"dns_name"`
	Selector       map[string]string       `json:"selector"`
	Listeners      []LoadBalancerListener  `json:"listeners"`
	HealthCheck    LoadBalancerHealthCheck `json:"health_check"`
	AllowedSources []string                `json:"allowed_sources"`
	Labels         map[string]string       `json:"labels,omitzero"`
}

type LoadBalancerCreate struct {
	Name           string                   `json:"name"`
	Pool           *string                  `json:"pool,omitzero"`
	Address        *string                  `json:"address,omitzero"`
	Selector       map[string]string        `json:"selector"`
	Listeners      []LoadBalancerListener   `json:"listeners"`
	HealthCheck    *LoadBalancerHealthCheck `json:"health_check,omitzero"`
	AllowedSources []string                 `json:"allowed_sources,omitzero"`
	Labels         map[string]string        `json:"labels,omitzero"`
}

type LoadBalancerHealthCheck struct {
	Protocol           *string `json:"protocol,omitzero"`
	Port               *int64  `json:"port,omitzero"`
	Path               *string `json:"path,omitzero"`
	IntervalS          *int64  `json:"interval_s,omitzero"`
	TimeoutS           *int64  `json:"timeout_s,omitzero"`
	HealthyThreshold   *int64  `json:"healthy_threshold,omitzero"`
	UnhealthyThreshold *int64  `json:"unhealthy_threshold,omitzero"`
}

type LoadBalancerList struct {
	Items         []LoadBalancer `json:"items"`
	NextPageToken *string        `json:"next_page_token,omitzero"`
}

type LoadBalancerListener struct {
	Protocol   string `json:"protocol"`
	Port       int64  `json:"port"`
	TargetPort *int64 `json:"target_port,omitzero"`
}

type LoadBalancerUpdate struct {
	Selector       map[string]string        `json:"selector,omitzero"`
	Listeners      []LoadBalancerListener   `json:"listeners,omitzero"`
	HealthCheck    *LoadBalancerHealthCheck `json:"health_check,omitzero"`
	AllowedSources []string                 `json:"allowed_sources,omitzero"`
	Labels         map[string]*string       `json:"labels,omitzero"`
}

type MappedDevice struct {
	Node      string   `json:"node"`
	Addresses []string `json:"addresses"`
}

type Mount struct {
	Volume   *string `json:"volume,omitzero"`
	Path     string  `json:"path"`
	ReadOnly *bool   `json:"read_only,omitzero"`
}

type Network struct {
	Name             string            `json:"name"`
	Subnet           string            `json:"subnet"`
	Gateway          string            `json:"gateway"`
	Ipv6Subnet       *string           `json:"ipv6_subnet,omitzero"`
	Ipv6Gateway      *string           `json:"ipv6_gateway,omitzero"`
	MTU              *int64            `json:"mtu,omitzero"`
	SecondaryRanges  []string          `json:"secondary_ranges,omitzero"`
	Labels           map[string]string `json:"labels,omitzero"`
	DeleteWhenUnused *bool             `json:"delete_when_unused,omitzero"`
}

type NetworkCreate struct {
	Name            string            `json:"name"`
	Subnet          string            `json:"subnet"`
	Ipv6Subnet      *string           `json:"ipv6_subnet,omitzero"`
	MTU             *int64            `json:"mtu,omitzero"`
	SecondaryRanges []string          `json:"secondary_ranges,omitzero"`
	Labels          map[string]string `json:"labels,omitzero"`
}

type NetworkQuota struct {
	Limits NetworkQuotaLimits `json:"limits"`
}

type NetworkQuotaLimits struct {
	FloatingIps   *int64 `json:"floating_ips,omitzero"`
	LoadBalancers *int64 `json:"load_balancers,omitzero"`
}

type NetworkUpdate struct {
	MTU             *int64             `json:"mtu,omitzero"`
	SecondaryRanges []string           `json:"secondary_ranges,omitzero"`
	Subnet          *string            `json:"subnet,omitzero"`
	Ipv6Subnet      *string            `json:"ipv6_subnet,omitzero"`
	Labels          map[string]*string `json:"labels,omitzero"`
}

type Nic struct {
	Index                int64            `json:"index"`
	Network              *string          `json:"network,omitzero"`
	Address              *string          `json:"address,omitzero"`
	Ipv6Address          *string          `json:"ipv6_address,omitzero"`
	MAC                  string           `json:"mac"`
	SecurityGroups       []string         `json:"security_groups,omitzero"`
	AllowedAddresses     []AllowedAddress `json:"allowed_addresses,omitzero"`
	MTU                  *int64           `json:"mtu,omitzero"`
	IngressBitsPerSecond *int64           `json:"ingress_bits_per_second,omitzero"`
	EgressBitsPerSecond  *int64           `json:"egress_bits_per_second,omitzero"`
	TrunkVlans           []int64          `json:"trunk_vlans,omitzero"`
	Unfiltered           *bool            `json:"unfiltered,omitzero"`
	Model                *string          `json:"model,omitzero"`
	PciAddress           *string          `json:"pci_address,omitzero"`
	BootIndex            *int64           `json:"boot_index,omitzero"`
}

type NicCreate struct {
	Index                *int64           `json:"index,omitzero"`
	Network              *string          `json:"network,omitzero"`
	Address              *string          `json:"address,omitzero"`
	MAC                  *string          `json:"mac,omitzero"`
	SecurityGroups       []string         `json:"security_groups,omitzero"`
	AllowedAddresses     []AllowedAddress `json:"allowed_addresses,omitzero"`
	MTU                  *int64           `json:"mtu,omitzero"`
	IngressBitsPerSecond *int64           `json:"ingress_bits_per_second,omitzero"`
	EgressBitsPerSecond  *int64           `json:"egress_bits_per_second,omitzero"`
	Ipv6Address          *string          `json:"ipv6_address,omitzero"`
	TrunkVlans           []int64          `json:"trunk_vlans,omitzero"`
	Unfiltered           *bool            `json:"unfiltered,omitzero"`
	Model                *string          `json:"model,omitzero"`
	PciAddress           *string          `json:"pci_address,omitzero"`
	BootIndex            *int64           `json:"boot_index,omitzero"`
}

type NicUpdate struct {
	SecurityGroups       []string         `json:"security_groups,omitzero"`
	AllowedAddresses     []AllowedAddress `json:"allowed_addresses,omitzero"`
	MTU                  *int64           `json:"mtu,omitzero"`
	IngressBitsPerSecond *int64           `json:"ingress_bits_per_second,omitzero"`
	EgressBitsPerSecond  *int64           `json:"egress_bits_per_second,omitzero"`
	Network              *string          `json:"network,omitzero"`
	Address              *string          `json:"address,omitzero"`
	Ipv6Address          *string          `json:"ipv6_address,omitzero"`
	MAC                  *string          `json:"mac,omitzero"`
	TrunkVlans           []int64          `json:"trunk_vlans,omitzero"`
	Unfiltered           *bool            `json:"unfiltered,omitzero"`
	Model                *string          `json:"model,omitzero"`
	PciAddress           *string          `json:"pci_address,omitzero"`
	BootIndex            *int64           `json:"boot_index,omitzero"`
}

type Operation struct {
	ID    string  `json:"id"`
	State string  `json:"state"`
	Error *string `json:"error,omitzero"`
}

type OperationList struct {
	Items         []Operation `json:"items"`
	NextPageToken *string     `json:"next_page_token,omitzero"`
}

type Output struct {
	Chunks     []OutputChunk `json:"chunks"`
	NextOffset int64         `json:"next_offset"`
	EndOffset  int64         `json:"end_offset"`
	HasGap     bool          `json:"has_gap"`
	ExitCode   *int64        `json:"exit_code,omitzero"`
	Signal     *int64        `json:"signal,omitzero"`
}

type OutputChunk struct {
	IsStderr   bool   `json:"is_stderr"`
	DataBase64 string `json:"data_base64"`
}

type PendingChange struct {
	Field string `json:"field"`
}

type PortForward struct {
	Protocol   string `json:"protocol"`
	Port       int64  `json:"port"`
	LastPort   int64  `json:"last_port"`
	VM         string `json:"vm"`
	NIC        int64  `json:"nic"`
	TargetPort int64  `json:"target_port"`
}

type PortForwardCreate struct {
	Protocol   string `json:"protocol"`
	Port       int64  `json:"port"`
	LastPort   *int64 `json:"last_port,omitzero"`
	VM         string `json:"vm"`
	NIC        *int64 `json:"nic,omitzero"`
	TargetPort *int64 `json:"target_port,omitzero"`
}

type ProjectImage struct {
	ID               string            `json:"id"`
	Name             string            `json:"name"`
	Public           bool              `json:"public"`
	Format           string            `json:"format"`
	Kind             *string           `json:"kind,omitzero"`
	SHA256           string            `json:"sha256"`
	Source           *ImageSource      `json:"source,omitzero"`
	SizeBytes        int64             `json:"size_bytes"`
	VirtualSizeBytes int64             `json:"virtual_size_bytes"`
	Warnings         []string          `json:"warnings,omitzero"`
	Labels           map[string]string `json:"labels,omitzero"`
	Defaults         *ImageDefaults    `json:"defaults,omitzero"`
}

type ProjectImageList struct {
	Items         []ProjectImage `json:"items"`
	NextPageToken *string        `json:"next_page_token,omitzero"`
}

type Quota struct {
	Limits QuotaLimits `json:"limits"`
}

type QuotaLimits struct {
	Vms         *int64 `json:"vms,omitzero"`
	Vcpus       *int64 `json:"vcpus,omitzero"`
	MemoryBytes *int64 `json:"memory_bytes,omitzero"`
	DiskBytes   *int64 `json:"disk_bytes,omitzero"`
	Volumes     *int64 `json:"volumes,omitzero"`
	VolumeBytes *int64 `json:"volume_bytes,omitzero"`
}

type Replication struct {
	Node      string `json:"node"`
	IntervalS int64  `json:"interval_s"`
}

type ReplicationSettings struct {
	Node      *string `json:"node,omitzero"`
	IntervalS *int64  `json:"interval_s,omitzero"`
}

type SecurityGroup struct {
	Name             string            `json:"name"`
	Rules            []SecurityRule    `json:"rules"`
	DeleteWhenUnused *bool             `json:"delete_when_unused,omitzero"`
	Labels           map[string]string `json:"labels,omitzero"`
}

type SecurityGroupCreate struct {
	Name         string            `json:"name"`
	Rules        []SecurityRule    `json:"rules,omitzero"`
	ClosedEgress *bool             `json:"closed_egress,omitzero"`
	Labels       map[string]string `json:"labels,omitzero"`
}

type SecurityRule struct {
	Direction string `json:"direction"`
	Traffic   string `json:"traffic"`
	Peer      string `json:"peer"`
}

type SecurityRulesChange struct {
	Add    []SecurityRule `json:"add,omitzero"`
	Remove []SecurityRule `json:"remove,omitzero"`
}

type SignalRequest struct {
	Signal string `json:"signal"`
}

type Vm struct {
	ID             string            `json:"id"`
	Name           string            `json:"name"`
	ProjectID      string            `json:"project_id"`
	Image          string            `json:"image"`
	ImageID        string            `json:"image_id"`
	BootVolume     *string           `json:"boot_volume,omitzero"`
	Vcpus          int64             `json:"vcpus"`
	MemoryBytes    int64             `json:"memory_bytes"`
	DiskBytes      int64             `json:"disk_bytes"`
	Network        *string           `json:"network,omitzero"`
	SecurityGroups []string          `json:"security_groups,omitzero"`
	Groups         []string          `json:"groups,omitzero"`
	Labels         map[string]string `json:"labels,omitzero"`
	HA             *bool             `json:"ha,omitzero"`
	Restart        *string           `json:"restart,omitzero"`
	Hypervisor     *string           `json:"hypervisor,omitzero"`
	DataDisks      []VmDataDisk      `json:"data_disks,omitzero"`
	Disks          []VmDisk          `json:"disks,omitzero"`
	Cdroms         []Cdrom           `json:"cdroms,omitzero"`
	Settings       *VmSettings       `json:"settings,omitzero"`
	DesiredPower   string            `json:"desired_power"`
	State          string            `json:"state"`
	Node           *string           `json:"node,omitzero"`
	Address        *string           `json:"address,omitzero"`
	DNSName        string            `json:"dns_name"`
	Operation      *string           `json:"operation,omitzero"`
	Pending        []PendingChange   `json:"pending,omitzero"`
	Nics           []Nic             `json:"nics,omitzero"`
	Pool           *string           `json:"pool,omitzero"`
	Replication    *Replication      `json:"replication,omitzero"`
	Description    *string           `json:"description,omitzero"`
	OwnsBootVolume *bool             `json:"owns_boot_volume,omitzero"`
	VolumeClass    *string           `json:"volume_class,omitzero"`
	NodeSelector   map[string]string `json:"node_selector,omitzero"`
	Paused         *bool             `json:"paused,omitzero"`
	Volumes        []string          `json:"volumes,omitzero"`
	FloatingIps    []VmFloatingIp    `json:"floating_ips,omitzero"`
	Kernel         *string           `json:"kernel,omitzero"`
	ExpiresAt      *string           `json:"expires_at,omitzero"`
	Container      *ContainerDetails `json:"container,omitzero"`
}

type VmClone struct {
	Name     string  `json:"name"`
	Snapshot *string `json:"snapshot,omitzero"`
	Start    *bool   `json:"start,omitzero"`
}

type VmCreate struct {
	Name           string            `json:"name"`
	Image          *string           `json:"image,omitzero"`
	BootVolume     *string           `json:"boot_volume,omitzero"`
	Vcpus          *int64            `json:"vcpus,omitzero"`
	MemoryBytes    *int64            `json:"memory_bytes,omitzero"`
	DiskBytes      *int64            `json:"disk_bytes,omitzero"`
	VolumeClass    *string           `json:"volume_class,omitzero"`
	Network        *string           `json:"network,omitzero"`
	SecurityGroups []string          `json:"security_groups,omitzero"`
	Groups         []string          `json:"groups,omitzero"`
	Labels         map[string]string `json:"labels,omitzero"`
	SSHKeys        []string          `json:"ssh_keys,omitzero"`
	Pool           *string           `json:"pool,omitzero"`
	UserData       *string           `json:"user_data,omitzero"`
	UserDataBase64 *string           `json:"user_data_base64,omitzero"`
	HA             *bool             `json:"ha,omitzero"`
	Restart        *string           `json:"restart,omitzero"`
	Start          *bool             `json:"start,omitzero"`
	Hypervisor     *string           `json:"hypervisor,omitzero"`
	NodeSelector   map[string]string `json:"node_selector,omitzero"`
	Cdroms         []string          `json:"cdroms,omitzero"`
	Settings       *VmSettings       `json:"settings,omitzero"`
	Nics           []NicCreate       `json:"nics,omitzero"`
	DataDisks      []DataDisk        `json:"data_disks,omitzero"`
	Description    *string           `json:"description,omitzero"`
	Kernel         *string           `json:"kernel,omitzero"`
	TTLS           *int64            `json:"ttl_s,omitzero"`
	Container      *Container        `json:"container,omitzero"`
	Disks          []DiskOptions     `json:"disks,omitzero"`
}

type VmDataDisk struct {
	Volume    string `json:"volume"`
	SizeBytes int64  `json:"size_bytes"`
}

type VmDisk struct {
	BootIndex         *int64 `json:"boot_index,omitzero"`
	MaxIops           *int64 `json:"max_iops,omitzero"`
	MaxBytesPerSecond *int64 `json:"max_bytes_per_second,omitzero"`
}

type VmFloatingIp struct {
	Name    string `json:"name"`
	Address string `json:"address"`
	NIC     int64  `json:"nic"`
}

type VmList struct {
	Items         []Vm    `json:"items"`
	NextPageToken *string `json:"next_page_token,omitzero"`
}

type VmReboot struct {
}

type VmRebuild struct {
	Image         *string   `json:"image,omitzero"`
	BootVolume    *string   `json:"boot_volume,omitzero"`
	Clone         *string   `json:"clone,omitzero"`
	CloneSnapshot *string   `json:"clone_snapshot,omitzero"`
	DiskBytes     *int64    `json:"disk_bytes,omitzero"`
	Update        *VmUpdate `json:"update,omitzero"`
	Start         *bool     `json:"start,omitzero"`
}

type VmSecurityGroups struct {
	Groups []string `json:"groups"`
}

type VmSettings struct {
	Firmware           *string  `json:"firmware,omitzero"`
	SecureBoot         *bool    `json:"secure_boot,omitzero"`
	TPM                *bool    `json:"tpm,omitzero"`
	OS                 *string  `json:"os,omitzero"`
	DiskBus            *string  `json:"disk_bus,omitzero"`
	NICModel           *string  `json:"nic_model,omitzero"`
	BootOrder          []string `json:"boot_order,omitzero"`
	CPUModel           *string  `json:"cpu_model,omitzero"`
	MachineType        *string  `json:"machine_type,omitzero"`
	MaxVcpus           *int64   `json:"max_vcpus,omitzero"`
	MaxMemoryBytes     *int64   `json:"max_memory_bytes,omitzero"`
	VolumeBuses        []string `json:"volume_buses,omitzero"`
	Devices            []string `json:"devices,omitzero"`
	NoCloudInit        *bool    `json:"no_cloud_init,omitzero"`
	DeletionProtection *bool    `json:"deletion_protection,omitzero"`
	StartOrder         *int64   `json:"start_order,omitzero"`
	StartDelayS        *int64   `json:"start_delay_s,omitzero"`
	ShutdownTimeoutS   *int64   `json:"shutdown_timeout_s,omitzero"`
	CdromDrives        *int64   `json:"cdrom_drives,omitzero"`
	Chipset            *string  `json:"chipset,omitzero"`
	HugePages          *string  `json:"huge_pages,omitzero"`
	PinnedCpus         *bool    `json:"pinned_cpus,omitzero"`
}

type VmStop struct {
	Force    *bool  `json:"force,omitzero"`
	TimeoutS *int64 `json:"timeout_s,omitzero"`
}

type VmUpdate struct {
	Name           *string            `json:"name,omitzero"`
	Vcpus          *int64             `json:"vcpus,omitzero"`
	MemoryBytes    *int64             `json:"memory_bytes,omitzero"`
	DiskBytes      *int64             `json:"disk_bytes,omitzero"`
	Labels         map[string]*string `json:"labels,omitzero"`
	SSHKeys        []string           `json:"ssh_keys,omitzero"`
	UserData       *string            `json:"user_data,omitzero"`
	UserDataBase64 *string            `json:"user_data_base64,omitzero"`
	HA             *bool              `json:"ha,omitzero"`
	Restart        *string            `json:"restart,omitzero"`
	Settings       map[string]any     `json:"settings,omitzero"`
	Description    *string            `json:"description,omitzero"`
	Groups         []string           `json:"groups,omitzero"`
	NodeSelector   map[string]string  `json:"node_selector,omitzero"`
	DataDisks      []DataDisk         `json:"data_disks,omitzero"`
	Disks          []DiskOptions      `json:"disks,omitzero"`
}

type Volume struct {
	ID                 string            `json:"id"`
	Name               string            `json:"name"`
	SizeBytes          int64             `json:"size_bytes"`
	Class              string            `json:"class"`
	Node               *string           `json:"node,omitzero"`
	Image              *string           `json:"image,omitzero"`
	Source             *string           `json:"source,omitzero"`
	Snapshot           *bool             `json:"snapshot,omitzero"`
	Serial             string            `json:"serial"`
	State              string            `json:"state"`
	VM                 *string           `json:"vm,omitzero"`
	Operation          *string           `json:"operation,omitzero"`
	Pool               *string           `json:"pool,omitzero"`
	DeletionProtection *bool             `json:"deletion_protection,omitzero"`
	Labels             map[string]string `json:"labels,omitzero"`
	ProjectID          string            `json:"project_id"`
	CreatedAt          string            `json:"created_at"`
}

type VolumeAttach struct {
	VM string `json:"vm"`
}

type VolumeCreate struct {
	Name               string            `json:"name"`
	SizeBytes          *int64            `json:"size_bytes,omitzero"`
	Class              *string           `json:"class,omitzero"`
	Node               *string           `json:"node,omitzero"`
	Image              *string           `json:"image,omitzero"`
	Source             *string           `json:"source,omitzero"`
	Snapshot           *bool             `json:"snapshot,omitzero"`
	Pool               *string           `json:"pool,omitzero"`
	DeletionProtection *bool             `json:"deletion_protection,omitzero"`
	Labels             map[string]string `json:"labels,omitzero"`
}

type VolumeList struct {
	Items         []Volume `json:"items"`
	NextPageToken *string  `json:"next_page_token,omitzero"`
}

type VolumeResize struct {
	SizeBytes int64 `json:"size_bytes"`
}

type VolumeUpdate struct {
	DeletionProtection *bool              `json:"deletion_protection,omitzero"`
	Name               *string            `json:"name,omitzero"`
	Labels             map[string]*string `json:"labels,omitzero"`
}

// CreateZone calls POST /v1/zones.
func (c *Client) CreateZone(ctx context.Context, body NewZone) (*Zone, error) {
	return call[Zone](ctx, c, request{service: "flashdns", method: "POST", path: []string{"v1", "zones"}, hasDryRun: true, body: body})
}

// GetZone calls GET /v1/zones/{zone}.
func (c *Client) GetZone(ctx context.Context, zone string) (*Zone, error) {
	return call[Zone](ctx, c, request{service: "flashdns", method: "GET", path: []string{"v1", "zones", zone}, hasDryRun: true})
}

// UpdateZone calls PATCH /v1/zones/{zone}.
func (c *Client) UpdateZone(ctx context.Context, zone string, body ZoneUpdate) (*Zone, error) {
	return call[Zone](ctx, c, request{service: "flashdns", method: "PATCH", path: []string{"v1", "zones", zone}, hasDryRun: true, body: body})
}

// DeleteZone calls DELETE /v1/zones/{zone}.
func (c *Client) DeleteZone(ctx context.Context, zone string) error {
	return c.do(ctx, request{service: "flashdns", method: "DELETE", path: []string{"v1", "zones", zone}, hasDryRun: true}, nil)
}

// GetSigning calls GET /v1/zones/{zone}/dnssec.
func (c *Client) GetSigning(ctx context.Context, zone string) (*SignedZone, error) {
	return call[SignedZone](ctx, c, request{service: "flashdns", method: "GET", path: []string{"v1", "zones", zone, "dnssec"}})
}

// SignZone calls POST /v1/zones/{zone}/dnssec.
func (c *Client) SignZone(ctx context.Context, zone string) (*SignedZone, error) {
	return call[SignedZone](ctx, c, request{service: "flashdns", method: "POST", path: []string{"v1", "zones", zone, "dnssec"}})
}

// UnsignZone calls DELETE /v1/zones/{zone}/dnssec.
func (c *Client) UnsignZone(ctx context.Context, zone string) error {
	return c.do(ctx, request{service: "flashdns", method: "DELETE", path: []string{"v1", "zones", zone, "dnssec"}}, nil)
}

// SetAlgorithm calls PUT /v1/zones/{zone}/dnssec/algorithm.
func (c *Client) SetAlgorithm(ctx context.Context, zone string, body SetAlgorithm) (*SignedZone, error) {
	return call[SignedZone](ctx, c, request{service: "flashdns", method: "PUT", path: []string{"v1", "zones", zone, "dnssec", "algorithm"}, body: body})
}

// ChangeRecords calls POST /v1/zones/{zone}/changes.
func (c *Client) ChangeRecords(ctx context.Context, zone string, body RecordChanges) (*ChangeResult, error) {
	return call[ChangeResult](ctx, c, request{service: "flashdns", method: "POST", path: []string{"v1", "zones", zone, "changes"}, hasDryRun: true, body: body})
}

// GetRecordSet calls GET /v1/zones/{zone}/records/{name}/{type}.
func (c *Client) GetRecordSet(ctx context.Context, zone string, name string, kind string) (*RecordSet, error) {
	return call[RecordSet](ctx, c, request{service: "flashdns", method: "GET", path: []string{"v1", "zones", zone, "records", name, kind}, hasDryRun: true})
}

type AlgorithmRollover struct {
	Algorithm string `json:"algorithm"`
}

type ChangeResult struct {
}

type NewZone struct {
	Name        string            `json:"name"`
	Project     *string           `json:"project,omitzero"`
	Nameservers []string          `json:"nameservers,omitzero"`
	Options     *ZoneUpdate       `json:"options,omitzero"`
	Labels      map[string]string `json:"labels,omitzero"`
}

type PrimaryDetails struct {
	Visibility        string   `json:"visibility"`
	AllowTransfer     []string `json:"allow_transfer"`
	TransferKeys      []string `json:"transfer_keys"`
	Notify            []string `json:"notify"`
	NotifyKey         *string  `json:"notify_key,omitzero"`
	NotifyNameservers *bool    `json:"notify_nameservers,omitzero"`
	UpdateKeys        []string `json:"update_keys,omitzero"`
	AllowUpdate       []string `json:"allow_update,omitzero"`
	Producer          *string  `json:"producer,omitzero"`
	MemberOf          *string  `json:"member_of,omitzero"`
	AllowQuery        []string `json:"allow_query,omitzero"`
	View              *string  `json:"view,omitzero"`
	MatchClients      []string `json:"match_clients,omitzero"`
	ViewPriority      *int64   `json:"view_priority,omitzero"`
}

type Record struct {
	Data       string  `json:"data"`
	TTLS       int64   `json:"ttl_s"`
	VM         *string `json:"vm,omitzero"`
	FloatingIP *string `json:"floating_ip,omitzero"`
}

type RecordChange struct {
	Action       string   `json:"action"`
	Name         string   `json:"name"`
	Type         string   `json:"type"`
	TTLS         *int64   `json:"ttl_s,omitzero"`
	Data         []string `json:"data,omitzero"`
	VM           *string  `json:"vm,omitzero"`
	FloatingIP   *string  `json:"floating_ip,omitzero"`
	Expected     []string `json:"expected,omitzero"`
	ExpectedTTLS *int64   `json:"expected_ttl_s,omitzero"`
}

type RecordChanges struct {
	Changes []RecordChange `json:"changes"`
}

type RecordSet struct {
	Records []Record `json:"records"`
}

type SetAlgorithm struct {
	Algorithm string `json:"algorithm"`
}

type SignedZone struct {
	Keys              []SigningKey       `json:"keys"`
	Leaving           bool               `json:"leaving"`
	AlgorithmRollover *AlgorithmRollover `json:"algorithm_rollover,omitzero"`
}

type SigningKey struct {
	DS     *string `json:"ds,omitzero"`
	Dnskey string  `json:"dnskey"`
	Phase  string  `json:"phase"`
}

type Zone struct {
	ID      *string           `json:"id,omitzero"`
	Name    string            `json:"name"`
	Project *string           `json:"project,omitzero"`
	Primary *PrimaryDetails   `json:"primary,omitzero"`
	Signed  *bool             `json:"signed,omitzero"`
	Labels  map[string]string `json:"labels,omitzero"`
}

type ZoneUpdate struct {
	Visibility        *string            `json:"visibility,omitzero"`
	AllowTransfer     []string           `json:"allow_transfer,omitzero"`
	TransferKeys      []string           `json:"transfer_keys,omitzero"`
	Notify            []string           `json:"notify,omitzero"`
	NotifyKey         *string            `json:"notify_key,omitzero"`
	NotifyNameservers *bool              `json:"notify_nameservers,omitzero"`
	UpdateKeys        []string           `json:"update_keys,omitzero"`
	AllowUpdate       []string           `json:"allow_update,omitzero"`
	Producer          *string            `json:"producer,omitzero"`
	MemberOf          *string            `json:"member_of,omitzero"`
	Labels            map[string]*string `json:"labels,omitzero"`
	AllowQuery        []string           `json:"allow_query,omitzero"`
	View              *string            `json:"view,omitzero"`
	MatchClients      []string           `json:"match_clients,omitzero"`
	ViewPriority      *int64             `json:"view_priority,omitzero"`
}

// CreateDatabase calls POST /v1/databases.
func (c *Client) CreateDatabase(ctx context.Context, body DatabaseCreate) (*DatabaseDetail, error) {
	return call[DatabaseDetail](ctx, c, request{service: "flaredb", method: "POST", path: []string{"v1", "databases"}, body: body})
}

// GetDatabase calls GET /v1/databases/{name}.
func (c *Client) GetDatabase(ctx context.Context, name string) (*DatabaseDetail, error) {
	return call[DatabaseDetail](ctx, c, request{service: "flaredb", method: "GET", path: []string{"v1", "databases", name}})
}

// ListDatabases calls GET /v1/databases. It takes [WithPageToken].
func (c *Client) ListDatabases(ctx context.Context, query ...Param) (*DatabaseList, error) {
	return call[DatabaseList](ctx, c, request{service: "flaredb", method: "GET", path: []string{"v1", "databases"}, query: query})
}

// UpdateDatabase calls PATCH /v1/databases/{name}.
func (c *Client) UpdateDatabase(ctx context.Context, name string, body DatabaseUpdate) (*DatabaseDetail, error) {
	return call[DatabaseDetail](ctx, c, request{service: "flaredb", method: "PATCH", path: []string{"v1", "databases", name}, body: body})
}

// DeleteDatabase calls DELETE /v1/databases/{name}.
func (c *Client) DeleteDatabase(ctx context.Context, name string) error {
	return c.do(ctx, request{service: "flaredb", method: "DELETE", path: []string{"v1", "databases", name}}, nil)
}

type DatabaseCreate struct {
	Name        string            `json:"name"`
	Project     *string           `json:"project,omitzero"`
	QuotaBytes  *int64            `json:"quota_bytes,omitzero"`
	QuotaRPS    *int64            `json:"quota_rps,omitzero"`
	GCLifeTimeS *int64            `json:"gc_life_time_s,omitzero"`
	Labels      map[string]string `json:"labels,omitzero"`
}

type DatabaseDetail struct {
	Database    DatabaseView      `json:"database"`
	GCLifeTimeS *int64            `json:"gc_life_time_s,omitzero"`
	PD          []string          `json:"pd"`
	Labels      map[string]string `json:"labels,omitzero"`
}

type DatabaseList struct {
	Items         []DatabaseView `json:"items"`
	NextPageToken *string        `json:"next_page_token,omitzero"`
}

type DatabaseUpdate struct {
	Project     *string            `json:"project,omitzero"`
	QuotaBytes  *int64             `json:"quota_bytes,omitzero"`
	QuotaRPS    *int64             `json:"quota_rps,omitzero"`
	GCLifeTimeS *int64             `json:"gc_life_time_s,omitzero"`
	Labels      map[string]*string `json:"labels,omitzero"`
}

type DatabaseView struct {
	Name       string  `json:"name"`
	Project    *string `json:"project,omitzero"`
	State      string  `json:"state"`
	Keyspace   int64   `json:"keyspace"`
	QuotaBytes *int64  `json:"quota_bytes,omitzero"`
	QuotaRPS   *int64  `json:"quota_rps,omitzero"`
}

// WithFieldSelector sets the query parameter field_selector.
func WithFieldSelector(value string) Param { return Param{"field_selector", value} }

// WithForce sets the query parameter force.
func WithForce(value bool) Param { return Param{"force", value} }

// WithLabelSelector sets the query parameter label_selector.
func WithLabelSelector(value string) Param { return Param{"label_selector", value} }

// WithLimit sets the query parameter limit.
func WithLimit(value int64) Param { return Param{"limit", value} }

// WithOffset sets the query parameter offset.
func WithOffset(value int64) Param { return Param{"offset", value} }

// WithOn sets the query parameter on.
func WithOn(value string) Param { return Param{"on", value} }

// WithPageToken sets the query parameter page_token.
func WithPageToken(value string) Param { return Param{"page_token", value} }

// WithProvider sets the query parameter provider.
func WithProvider(value string) Param { return Param{"provider", value} }

// WithSHA256 sets the query parameter sha256.
func WithSHA256(value string) Param { return Param{"sha256", value} }

// WithSub sets the query parameter sub.
func WithSub(value string) Param { return Param{"sub", value} }

// WithSubject sets the query parameter subject.
func WithSubject(value string) Param { return Param{"subject", value} }

// WithWaitS sets the query parameter wait_s.
func WithWaitS(value int64) Param { return Param{"wait_s", value} }

// WithWhenUnused sets the query parameter when_unused.
func WithWhenUnused(value bool) Param { return Param{"when_unused", value} }
