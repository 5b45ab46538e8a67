package provider

import (
	"hearth.internal/sdk/api"
)

var (
	subjectAttribute = computed("What role bindings and groups call it. The same as `id`.", stable)
	uuidAttribute    = computed("Its UUID, which is never reused.", stable)
)

// principal has the attributes of users, groups and service accounts.
type principal struct {
	common
	Name    string  `tfsdk:"name"`
	Subject *string `tfsdk:"subject"`
	UUID    *string `tfsdk:"uuid"`
}

// found fails if the name has passed to another principal.
func (p *principal) found(subject, uuid string) error {
	if p.UUID != nil && *p.UUID != uuid {
		return withinVisibleParent(api.NotFound("%s has been deleted and created again", subject))
	}
	p.ID, p.Subject, p.UUID = &subject, &subject, &uuid
	return nil
}
