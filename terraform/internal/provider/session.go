package provider

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/terraform-plugin-framework/diag"

	"hearth.internal/sdk/api"
)

// A cluster is what the resources of one provider block share during one plan or apply.
type cluster struct {
	client *api.Client
	// Nil if the client's own token can create users.
	credentialsToken           func(context.Context) (string, error)
	defaultProject, planChecks string
	// When this provider last created a project. The other services learn of it a moment after Aegis.
	projectCreated atomic.Pointer[time.Time]
	apply          apply
	shutdowns      shutdowns
	handovers      handovers
	// Held during a check. The server runs one dry run of a caller at a time, and queues only a few.
	dryRuns sync.Mutex
	// Held while the rules of a security group are read and then changed.
	rules sync.Mutex
}

// A session is one call of Terraform to a resource. During a plan, its client makes dry runs.
type session struct {
	*api.Client
	*cluster
	diagnostics *diag.Diagnostics
	// The old model of an update was read from the API, and not applied from a configuration.
	adopts bool
	// Attributes that an update has applied, and that no refresh could tell if a later step fails.
	appliedAttributes []string
	// A creation that is being planned follows a deletion.
	isReplacement bool
}

func (c *cluster) session(diagnostics *diag.Diagnostics) *session {
	return &session{Client: c.client, cluster: c, diagnostics: diagnostics}
}

// trial returns a session that makes dry runs. It drops warnings, which describe what an apply has done.
func (s *session) trial() *session {
	return &session{Client: s.client.DryRun(), cluster: s.cluster, diagnostics: new(diag.Diagnostics), adopts: s.adopts}
}

// project returns an object's project, which it sets to the default if there is none.
func (s *session) project(field **string) string {
	if *field == nil {
		*field = ptr(s.defaultProject)
	}
	return **field
}

// forCredentials returns a client for the requests to Aegis that an ordinary access token cannot make.
func (s *session) forCredentials() *api.Client {
	client := *s.Client
	if s.credentialsToken != nil {
		client.Token = s.credentialsToken
	}
	return &client
}

// errParentIsVisible marks a "not found" that cannot be due to the credentials.
var errParentIsVisible = errors.New("not found")

func withinVisibleParent(err error) error {
	if api.IsNotFound(err) {
		return fmt.Errorf("%w: %w", errParentIsVisible, err)
	}
	return err
}

// confirmGone fails unless the caller would see the resource if it existed: the API also says "not found" to hide one.
func (s *session) confirmGone(ctx context.Context, project string, notFound error) error {
	if errors.Is(notFound, errParentIsVisible) {
		return nil
	}
	if project != "" {
		if _, err := s.GetProject(ctx, project); api.Kind(err) == "permission_denied" {
			return nil
		} else if !api.IsNotFound(err) {
			return err
		}
	}
	_, err := s.ListBindings(ctx, api.WithOn("root"))
	if !api.IsNotFound(err) && api.Kind(err) != "permission_denied" {
		return err
	}
	return fmt.Errorf("these credentials cannot tell whether it still exists, so it stays in the state. "+
		"Check the API key or the context. If it was deleted, remove it with `tofu state rm`.\n\n%v", notFound)
}

// deleteWhenUnused defers the deletion of what is in use: Terraform destroys a resource before it updates those that used it.
func (s *session) deleteWhenUnused(what, consequence string, remove func(...api.Param) error) error {
	err := remove()
	if api.Kind(err) != "failed_precondition" {
		return err
	}
	if err = remove(api.WithWhenUnused(true)); err == nil {
		s.diagnostics.AddWarning(what+" was still in use", consequence)
	}
	return err
}
