// Package gitops gives the statuses that the operator writes to the health checks of Flux and Argo CD.
//
// A unit test of the operator generates cases.jsonl. The status of a new resource comes from its CRD.
package gitops

import (
	"bytes"
	"os"
	"strings"
	"testing"

	"github.com/fluxcd/cli-utils/pkg/kstatus/status"
	lua "github.com/yuin/gopher-lua"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/util/json"
	"k8s.io/apimachinery/pkg/util/yaml"
)

type object = map[string]any

// expectation is a status, and what each tool must make of it.
type expectation struct {
	Name    string `json:"case"`
	Kind    string `json:"kind"`
	Kstatus string `json:"kstatus"`
	ArgoCD  string `json:"argocd"`
	Status  object `json:"status"`
	// edits counts the changes of the spec since the first generation.
	edits int64
}

func (e expectation) resource() object {
	resource := object{
		"apiVersion": "lockstep.dev/v1alpha1",
		"kind":       e.Kind,
		"metadata":   object{"name": "kv", "generation": 1 + e.edits},
	}
	if e.Status != nil {
		resource["status"] = e.Status
	}
	return resource
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func read(t *testing.T, path string) []byte {
	t.Helper()
	text, err := os.ReadFile(path)
	check(t, err)
	return text
}

func readYAML(t *testing.T, path string) object {
	t.Helper()
	var document object
	check(t, yaml.Unmarshal(read(t, path), &document))
	return document
}

// defaultStatus returns the status that the API server gives a new resource.
func defaultStatus(t *testing.T, kind string) object {
	t.Helper()
	crd := readYAML(t, "../../crds/lockstep.dev_"+strings.ToLower(kind)+"s.yaml")
	versions, _, err := unstructured.NestedSlice(crd, "spec", "versions")
	check(t, err)
	path := []string{"schema", "openAPIV3Schema", "properties", "status", "default"}
	initial, _, err := unstructured.NestedMap(versions[0].(object), path...)
	check(t, err)
	return initial
}

func expectations(t *testing.T) []expectation {
	t.Helper()
	var all []expectation
	for line := range bytes.Lines(read(t, "cases.jsonl")) {
		var recorded expectation
		check(t, json.Unmarshal(line, &recorded))
		edited := expectation{recorded.Name + " before an edit", recorded.Kind, "InProgress", "Progressing", recorded.Status, 1}
		all = append(all, recorded, edited)
	}
	if len(all) == 0 {
		t.Fatal("cases.jsonl is empty")
	}
	for _, kind := range []string{"ReplicatedService", "ReplicatedServiceBackup"} {
		all = append(all, expectation{"a new " + kind, kind, "InProgress", "Progressing", defaultStatus(t, kind), 0})
	}
	return all
}

func TestKstatus(t *testing.T) {
	for _, expected := range expectations(t) {
		result, err := status.Compute(&unstructured.Unstructured{Object: expected.resource()})
		check(t, err)
		if result.Status.String() != expected.Kstatus {
			t.Errorf("%s: the status is %s, and should be %s", expected.Name, result.Status, expected.Kstatus)
		}
	}
}

func toLua(state *lua.LState, value any) lua.LValue {
	table := state.NewTable()
	switch value := value.(type) {
	case string:
		return lua.LString(value)
	case int64:
		return lua.LNumber(value)
	case []any:
		for _, element := range value {
			table.Append(toLua(state, element))
		}
	case object:
		for name, field := range value {
			table.RawSetString(name, toLua(state, field))
		}
	default:
		return lua.LNil
	}
	return table
}

// TestArgoCD uses Argo CD's interpreter. Like Argo CD, it withholds the string library from the script.
func TestArgoCD(t *testing.T) {
	scripts, _, err := unstructured.NestedStringMap(readYAML(t, "../../charts/argocd-health.yaml"), "data")
	check(t, err)
	for _, expected := range expectations(t) {
		state := lua.NewState(lua.Options{SkipOpenLibs: true})
		check(t, state.CallByParam(lua.P{Fn: state.NewFunction(lua.OpenBase), Protect: true}))
		state.SetGlobal("obj", toLua(state, expected.resource()))
		check(t, state.DoString(scripts["resource.customizations.health.lockstep.dev_"+expected.Kind]))
		if health := state.GetField(state.Get(-1), "status").String(); health != expected.ArgoCD {
			t.Errorf("%s: the health is %s, and should be %s", expected.Name, health, expected.ArgoCD)
		}
		state.Close()
	}
}
