package provider

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"strings"
	"time"

	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-framework/resource"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema"
	"github.com/hashicorp/terraform-plugin-framework/tfsdk"
	"github.com/hashicorp/terraform-plugin-go/tftypes"

	"hearth.internal/sdk/api"
)

// How long after a project's creation a service may not know it yet.
const projectPropagation = 10 * time.Second

var errExists = errors.New("it already exists; import it, or choose another name. " +
	"With `create_before_destroy`, the old resource still has the name: give a VM a `name_prefix` instead")

// An object is the model M of a resource. Attributes that are null or unknown are nil in it.
type object[M any] interface {
	*M
	base() *common
	// create sets the ID as soon as the resource exists, so that a later failure leaves it in the state as tainted.
	create(context.Context, *session) error
	// read overwrites what the API reports. Without an ID it looks the resource up by name. It replaces fields and never
	// writes through their pointers, because it is also called on copies.
	read(context.Context, *session) error
	update(ctx context.Context, s *session, old *M) error
	delete(context.Context, *session) error
	// locate fills in what read needs, from the ID given to `import`.
	locate(id string) error
}

// common has the attributes of every resource.
type common struct {
	ID       *string   `tfsdk:"id"`
	Timeouts *timeouts `tfsdk:"timeouts"`
}

func (c *common) base() *common { return c }

// inProject has the attributes of a resource that is named within a project.
type inProject struct {
	common
	Project *string `tfsdk:"project"`
	Name    string  `tfsdk:"name"`
}

func (p *inProject) locate(id string) error {
	parts := strings.Split(id, "/")
	if len(parts) > 2 {
		return errors.New("expected PROJECT/NAME or NAME")
	}
	if len(parts) == 2 {
		p.Project = &parts[0]
	}
	p.Name = parts[len(parts)-1]
	return nil
}

// namedInProject is for a resource that the API identifies by name alone.
type namedInProject struct{ inProject }

func (n *namedInProject) predictID(s *session) string { return s.project(&n.Project) + "/" + n.Name }

// found sets the ID.
func (n *namedInProject) found() { n.ID = ptr(*n.Project + "/" + n.Name) }

// A kind is a type of resource.
type kind[M any, P object[M]] struct {
	name, description string
	attributes        attributes
	// lookup names the arguments of its data source.
	lookup []string
	// writeOnly names the attributes that the API does not report.
	writeOnly []string
	// preexists tells whether creation takes over something that is always there.
	preexists func(*M) bool
	// holdsData makes a replacement keep the resource unless its successor can be created.
	holdsData bool
	// rebuilds tells whether an update replaces the resource's data.
	rebuilds func(context.Context, *session, plannedChange) bool
	// replacedBy returns an attribute whose change replaces the resource, if it takes a lookup to know that.
	replacedBy func(context.Context, *session, plannedChange) string
	// derived has, for a computed attribute, the attributes whose change gives it a new value.
	derived map[string][]string
	// complete fills in the planned values that the provider itself chooses.
	complete func(tftypes.Value) tftypes.Value
	// dependsOnOthers names the optional attributes that can become valid by a change of another resource.
	dependsOnOthers []string
}

func (k *kind[M, P]) schema() schema.Schema {
	all := attributes{"id": computed("Identifier.", stable), "timeouts": timeoutsAttribute}
	maps.Copy(all, k.attributes)
	return schema.Schema{Description: k.description, Attributes: all}
}

func (k *kind[M, P]) resource() resource.Resource { return &managed[M, P]{kind: k} }

// decode returns the model of a plan or state.
func (k *kind[M, P]) decode(ctx context.Context, raw tftypes.Value, diagnostics *diag.Diagnostics) P {
	model := new(M)
	diagnostics.Append(tfsdk.State{Schema: k.schema(), Raw: unknownAsNull(raw)}.Get(ctx, model)...)
	return model
}

// load is decode with names in place of IDs.
func (k *kind[M, P]) load(ctx context.Context, s *session, raw tftypes.Value, which func(string, reference) bool) P {
	ctx, cancel := context.WithTimeout(ctx, defaultTimeouts["read"])
	defer cancel()
	if k.complete != nil {
		raw = k.complete(raw)
	}
	return k.decode(ctx, s.resolve(ctx, k.name, raw, which), s.diagnostics)
}

func (k *kind[M, P]) projectOf(ctx context.Context, s *session, model P) string {
	return textIn(fields(k.encode(ctx, model, s.diagnostics)), "project")
}

func (k *kind[M, P]) encode(ctx context.Context, model P, diagnostics *diag.Diagnostics) tftypes.Value {
	state := tfsdk.State{Schema: k.schema()}
	diagnostics.Append(state.Set(ctx, model)...)
	return state.Raw
}

// failed reports err, if there is one.
func (k *kind[M, P]) failed(ctx context.Context, verb string, err error, diagnostics *diag.Diagnostics) bool {
	if err != nil {
		detail := err.Error()
		if errors.Is(ctx.Err(), context.DeadlineExceeded) {
			detail += "\n\nThe timeout has passed, and the cluster may still complete the change. Raise it with `timeouts`."
		}
		diagnostics.AddError(fmt.Sprintf("Cannot %s hearth_%s", verb, k.name), detail)
	}
	return diagnostics.HasError()
}

// managed adapts a kind to the plugin framework.
type managed[M any, P object[M]] struct {
	*kind[M, P]
	cluster *cluster
}

func (r *managed[M, P]) Metadata(_ context.Context, _ resource.MetadataRequest, response *resource.MetadataResponse) {
	response.TypeName = "hearth_" + r.name
}

func (r *managed[M, P]) Schema(_ context.Context, _ resource.SchemaRequest, response *resource.SchemaResponse) {
	response.Schema = r.schema()
}

func (r *managed[M, P]) Configure(_ context.Context, request resource.ConfigureRequest, _ *resource.ConfigureResponse) {
	r.cluster, _ = request.ProviderData.(*cluster)
}

// applying starts a call that changes the cluster. The caller must end it.
func (r *managed[M, P]) applying(diagnostics *diag.Diagnostics) *session {
	r.cluster.apply.hasStarted.Store(true)
	r.cluster.apply.active.Add(1)
	return r.cluster.session(diagnostics)
}

func (r *managed[M, P]) Create(ctx context.Context, request resource.CreateRequest, response *resource.CreateResponse) {
	diagnostics, s := &response.Diagnostics, r.applying(&response.Diagnostics)
	defer s.apply.end(diagnostics)
	model := r.load(ctx, s, withText(request.Plan.Raw, "id", nil), forChanges)
	if diagnostics.HasError() {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, model.base().Timeouts.of("create"))
	defer cancel()
	var err error
	s.apply.repeatWhile(ctx, func() bool {
		err = r.create(ctx, s, model)
		// An image would be uploaded each time.
		return model.base().ID == nil && isContention(err) && (r.name != "image" || errors.Is(err, errExists))
	})
	if err == nil {
		err = model.read(ctx, s)
	}
	if model.base().ID != nil {
		response.State.Raw = r.applied(ctx, request.Config.Raw, request.Plan.Raw, model, response.Private, diagnostics)
	}
	r.failed(ctx, "create", err, diagnostics)
}

// existing returns the resource that has the name of a new one, if there is any.
func (r *managed[M, P]) existing(ctx context.Context, s *session, model P) (P, error) {
	if r.preexists != nil && r.preexists(model) {
		return nil, nil
	}
	found := P(ptr(*model))
	err := found.read(ctx, s)
	if api.IsNotFound(err) {
		return nil, nil
	}
	return found, err
}

func (r *managed[M, P]) create(ctx context.Context, s *session, model P) error {
	// Several API calls succeed if an identical resource exists. Terraform would then destroy what it did not create.
	if found, err := r.existing(ctx, s, model); found != nil {
		return cmp.Or(err, errExists)
	}
	for {
		err := model.create(ctx, s)
		created := s.projectCreated.Load()
		if !api.IsNotFound(err) || model.base().ID != nil || created == nil || time.Since(*created) > projectPropagation {
			return err
		}
		time.Sleep(projectPropagation / 50)
	}
}

func (r *managed[M, P]) Read(ctx context.Context, request resource.ReadRequest, response *resource.ReadResponse) {
	diagnostics, s := &response.Diagnostics, r.cluster.session(&response.Diagnostics)
	model := r.load(ctx, s, request.State.Raw, forLookups)
	if diagnostics.HasError() {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, model.base().Timeouts.of("read"))
	defer cancel()
	switch exists, err := r.refresh(ctx, s, model); {
	case r.failed(ctx, "read", err, diagnostics):
	case exists:
		response.State.Raw = r.refreshed(ctx, request.State.Raw, model, response.Private, diagnostics)
	default:
		response.State.RemoveResource(ctx)
	}
}

func (r *managed[M, P]) refresh(ctx context.Context, s *session, model P) (exists bool, err error) {
	if err = model.read(ctx, s); api.IsNotFound(err) {
		return false, s.confirmGone(ctx, r.projectOf(ctx, s, model), err)
	}
	return err == nil, err
}

func (r *managed[M, P]) Update(ctx context.Context, request resource.UpdateRequest, response *resource.UpdateResponse) {
	diagnostics, s := &response.Diagnostics, r.applying(&response.Diagnostics)
	defer s.apply.end(diagnostics)
	model, old := r.load(ctx, s, request.Plan.Raw, forChanges), r.load(ctx, s, request.State.Raw, forChanges)
	setPrivate(ctx, response.Private, predecessorKey, nil)
	if diagnostics.HasError() {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, model.base().Timeouts.of("update"))
	defer cancel()
	s.adopts = isImported(ctx, response.Private)
	err := r.awaitUpdate(ctx, s, request)
	if holder, canYield := any(old).(yielding[M]); canYield && isContention(err) && s.apply.isDeadlocked() {
		if restore := holder.yield(ctx, s, model); restore != nil {
			s.apply.ended.Add(1)
			if err = r.awaitUpdate(ctx, s, request); err != nil {
				err = errors.Join(err, restore())
			}
		}
	}
	if err == nil {
		err = model.update(ctx, s, old)
	}
	if err == nil {
		err = model.read(ctx, s)
	}
	if !r.failed(ctx, "update", err, diagnostics) {
		response.State.Raw = r.applied(ctx, request.Config.Raw, request.Plan.Raw, model, response.Private, diagnostics)
		diagnostics.Append(response.Private.SetKey(ctx, importedKey, nil)...)
	} else if id := model.base().ID; id != nil {
		// A step before the failure may have changed it.
		response.State.Raw = withText(request.State.Raw, "id", *id)
	}
	if err != nil {
		state := fields(response.State.Raw)
		planned := fields(unknownAsNull(request.Plan.Raw))
		for _, name := range s.appliedAttributes {
			state[name] = planned[name]
		}
		response.State.Raw = tftypes.NewValue(request.State.Raw.Type(), state)
	}
}

// awaitUpdate waits until no other change is in the way, because an update has several steps and cannot be repeated.
func (r *managed[M, P]) awaitUpdate(ctx context.Context, s *session, request resource.UpdateRequest) (refusal error) {
	if s.planChecks == "off" {
		return nil
	}
	s.apply.repeatWhile(ctx, func() bool {
		s.dryRuns.Lock()
		defer s.dryRuns.Unlock()
		trial := s.trial()
		model := r.load(ctx, trial, request.Plan.Raw, forChanges)
		refusal = model.update(ctx, trial, r.load(ctx, trial, request.State.Raw, forChanges))
		return isContention(refusal)
	})
	// A later step's refusal would leave the earlier steps applied.
	if s.planChecks == "error" && isRefusal(refusal) && api.Kind(refusal) != "" {
		return refusal
	}
	return nil
}

func (r *managed[M, P]) Delete(ctx context.Context, request resource.DeleteRequest, response *resource.DeleteResponse) {
	diagnostics, s := &response.Diagnostics, r.applying(&response.Diagnostics)
	defer s.apply.end(diagnostics)
	model := r.load(ctx, s, request.State.Raw, forLookups)
	if diagnostics.HasError() {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, model.base().Timeouts.of("delete"))
	defer cancel()
	err := r.checkSuccessor(ctx, s, request.State.Raw, response.Private)
	if err == nil {
		err = r.delete(ctx, s, model)
	}
	r.failed(ctx, "delete", err, diagnostics)
}

func (r *managed[M, P]) delete(ctx context.Context, s *session, model P) error {
	// The API deletes by name, and since the plan the name may have passed to another resource.
	exists, err := r.refresh(ctx, s, model)
	if exists {
		if err = model.delete(ctx, s); api.IsNotFound(err) {
			return nil
		}
	}
	return err
}

func (r *managed[M, P]) ImportState(ctx context.Context, request resource.ImportStateRequest, response *resource.ImportStateResponse) {
	diagnostics, model := &response.Diagnostics, P(new(M))
	ctx, cancel := context.WithTimeout(ctx, model.base().Timeouts.of("read"))
	defer cancel()
	err := model.locate(request.ID)
	if err != nil {
		err = fmt.Errorf("invalid ID %q: %w", request.ID, err)
	} else {
		err = model.read(ctx, r.cluster.session(diagnostics))
	}
	if !r.failed(ctx, "import", err, diagnostics) {
		response.State.Raw = r.encode(ctx, model, diagnostics)
		diagnostics.Append(response.Private.SetKey(ctx, importedKey, []byte("true"))...)
	}
}
