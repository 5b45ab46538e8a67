package provider

// The API can neither change nor rebuild a container, so a change of its settings or its image replaces the VM.

import (
	"context"
	"slices"

	"github.com/hashicorp/terraform-plugin-framework-validators/int64validator"
	"github.com/hashicorp/terraform-plugin-framework-validators/objectvalidator"
	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/planmodifier"
	"github.com/hashicorp/terraform-plugin-framework/schema/validator"
	"github.com/hashicorp/terraform-plugin-go/tftypes"

	"hearth.internal/sdk/api"
)

const maxTTLSeconds = 366 * 24 * 3600

var ttlAttribute = func() schema.Attribute {
	attribute := number(optional, "Seconds after its creation at which it is deleted.", replacesUnlessImportedWith("expires_at"))
	attribute.Validators = []validator.Int64{int64validator.Between(1, maxTTLSeconds)}
	return attribute
}()

var containerAttribute = func() schema.Attribute {
	env := textMap(optional, "Environment variables, in addition to the image's.")
	env.Sensitive = true
	return schema.SingleNestedAttribute{
		Optional: true, Description: "How it runs its container image. Default: as the image says.",
		PlanModifiers: []planmodifier.Object{modifier(replacesIfContainerDiffers)},
		Validators:    []validator.Object{objectvalidator.AlsoRequires(path.MatchRoot("image"))},
		Attributes: attributes{
			"entrypoint":  textList(optional, "Replaces the image's entry point, and with it the image's command."),
			"command":     textList(optional, "Replaces the image's command, which follows the entry point."),
			"env":         env,
			"user":        text(optional, "`USER[:GROUP]`, by name or number."),
			"working_dir": text(optional, "The directory in which the command starts."),
			"stop_signal": text(optional, "The signal that asks the command to stop."),
			"mounts": schema.ListNestedAttribute{Optional: true, Description: "The volumes to mount.", NestedObject: schema.NestedAttributeObject{
				Attributes: attributes{
					"volume":    text(optional, "Name or ID of a detached volume. Default: the next of `data_disks`."),
					"path":      text(required, "An absolute path in the container."),
					"read_only": boolean(optional, "Mount it read-only."),
				},
			}},
		},
	}
}()

type container struct {
	Entrypoint []string          `tfsdk:"entrypoint"`
	Command    []string          `tfsdk:"command"`
	Env        map[string]string `tfsdk:"env"`
	User       *string           `tfsdk:"user"`
	WorkingDir *string           `tfsdk:"working_dir"`
	StopSignal *string           `tfsdk:"stop_signal"`
	Mounts     []mount           `tfsdk:"mounts"`
}

type mount struct {
	Volume   *string `tfsdk:"volume"`
	Path     string  `tfsdk:"path"`
	ReadOnly *bool   `tfsdk:"read_only"`
}

func (c *container) request() *api.Container {
	if c == nil {
		return nil
	}
	return &api.Container{
		Entrypoint: c.Entrypoint, Command: c.Command, Env: c.Env, User: c.User, WorkingDir: c.WorkingDir, StopSignal: c.StopSignal,
		Mounts: convert(c.Mounts, func(m mount) api.Mount { return api.Mount(m) }),
	}
}

// replacesUnlessImportedWith is for an attribute of which the API reports only the effect, in another attribute. An imported
// VM that shows the effect takes the configured value.
func replacesUnlessImportedWith(effect string) modifier {
	return func(c *change) {
		if !c.imported || c.state[effect].IsNull() {
			replaces(c)
		}
	}
}

// replacesIfContainerDiffers keeps a container if the change only adds or removes a default, such as `read_only = false`.
func replacesIfContainerDiffers(c *change) {
	replacesUnlessImportedWith("container_command")(c)
	if c.replace && !c.new.IsUnknown() && isContainer(c.state) {
		c.replace = !withoutDefaults(c.plan["container"]).Equal(withoutDefaults(c.state["container"]))
	}
}

// withoutDefaults makes the parts of a container null that mean the same as null. An empty entry point is not one of them.
func withoutDefaults(settings tftypes.Value) tftypes.Value {
	// This cannot fail, because each part keeps its type.
	plain, _ := tftypes.Transform(settings, func(at *tftypes.AttributePath, part tftypes.Value) (tftypes.Value, error) {
		if part.IsFullyKnown() && at.LastStep() != tftypes.AttributeName("entrypoint") && isDefault(part) {
			return tftypes.NewValue(part.Type(), nil), nil
		}
		return part, nil
	})
	return plain
}

func isDefault(part tftypes.Value) bool {
	switch part.Type().(type) {
	case tftypes.List:
		var items []tftypes.Value
		return part.As(&items) == nil && len(items) == 0
	case tftypes.Map, tftypes.Object:
		for _, field := range fields(part) {
			if !field.IsNull() {
				return false
			}
		}
		return true
	}
	return part.Type().Is(tftypes.Bool) && !isTrue(part)
}

func isContainer(state map[string]tftypes.Value) bool { return !state["container_command"].IsNull() }

// otherContainerImage replaces a VM in place of a rebuild, if it is a container or becomes one.
func otherContainerImage(ctx context.Context, s *session, change plannedChange) string {
	prior := fields(change.prior)
	if isContainer(prior) {
		if !plansRebuild(ctx, s, change) {
			return ""
		}
		return bootSources[slices.IndexFunc(bootSources, change.alters)]
	}
	image := textIn(fields(change.planned), "image")
	if image == "" || !change.alters("image") {
		return ""
	}
	if found, err := s.findImage(ctx, textIn(prior, "project"), image); err != nil || value(found.Defaults).Container == nil {
		return ""
	}
	return "image"
}

// unmountVolumes stops a container before its deletion, which would otherwise cut the power and lose its last writes.
func (v *vm) unmountVolumes(ctx context.Context, s *session) {
	hasVolume := slices.ContainsFunc(value(v.Container).Mounts, func(m mount) bool { return m.Volume != nil })
	if !hasVolume || !v.Running || v.DeletionProtection || s.IsDryRun() {
		return
	}
	stopping, err := s.StopVM(ctx, *v.Project, v.Name, api.VmStop{})
	if err == nil {
		err = s.Wait(ctx, *v.Project, stopping.Operation)
	}
	if err != nil {
		s.diagnostics.AddWarning("VM "+v.Name+" was not stopped before its deletion", "Its volumes may lack its last writes.\n\n"+err.Error())
	}
}
