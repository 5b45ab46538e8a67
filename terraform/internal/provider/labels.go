package provider

import (
	"maps"
	"strings"
)

// Configurations that were written before a resource had labels must not remove those that others have set.
var labelsAttribute = textMap(chosen, "All of its labels. If omitted, they are left as they are.")

// labelled has the labels of a resource.
type labelled struct {
	Labels map[string]string `tfsdk:"labels"`
}

func (l *labelled) readLabels(reported map[string]string) {
	l.Labels = nil
	if len(reported) > 0 {
		l.Labels = reported
	}
}

// labelPatch returns the merge patch that turns the old labels into these, or nil if they are the same.
func (l *labelled) labelPatch(old labelled) map[string]*string {
	if maps.Equal(l.Labels, old.Labels) {
		return nil
	}
	patch := map[string]*string{}
	for key := range old.Labels {
		patch[strings.ToLower(key)] = nil
	}
	for key, label := range l.Labels {
		patch[strings.ToLower(key)] = &label
	}
	return patch
}

// selectorOf returns the selector of the resources with all of these labels.
func selectorOf(labels map[string]string) string {
	escape := strings.NewReplacer(`\`, `\\`, `"`, `\"`).Replace
	var requirements []string
	for key, label := range labels {
		requirements = append(requirements, key+`="`+escape(label)+`"`)
	}
	return strings.Join(requirements, ",")
}
