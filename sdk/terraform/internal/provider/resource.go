package provider

// The lifecycle that every kind of object shares.
//
// The gateway normalizes values: `10.0.0.1` becomes `10.0.0.1/32`, and `1000kbit` becomes `1Mbit`. The private state
// therefore keeps the gateway's last answer. While its answer stays the same, the state keeps the user's spelling.

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"io"
	"reflect"
	"slices"
	"strings"

	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/resource"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema"
	"github.com/hashicorp/terraform-plugin-go/tftypes"
)

const lastAnswerKey = "last_answer"

// kind describes one kind of object. Its functions take and return objects with the names of its attributes.
type kind struct {
	name        string
	description string
	attributes  []attribute
	create      func(c call, body object) (object, error)
	// Returns errGone if the object does not exist. After an import, state has only the ID.
	read func(c call, state object) (object, error)
	// Nil if every attribute is immutable.
	update func(c call, state, body object) (object, error)
	delete func(c call, state object) (object, error)
}

// The attributes that an error can be about if it names no field, by its reason and in order of preference.
var attributesByReason = map[string][]string{
	"unknown_customer":  {"customer"},
	"unknown_group":     {"group", "allow"},
	"unknown_resource":  {"allow"},
	"address_in_use":    {"listen"},
	"would_remove_auth": {"callers"},
	"listen_denied":     {"listen"},
	"group_has_agents":  {"force_destroy"},
}

type objectResource struct {
	kind
	// Nil until the provider's configuration is known.
	provider *configuredProvider
}

type privateState interface {
	SetKey(context.Context, string, []byte) diag.Diagnostics
}

var (
	_ resource.ResourceWithConfigure   = &objectResource{}
	_ resource.ResourceWithImportState = &objectResource{}
	_ resource.ResourceWithModifyPlan  = &objectResource{}
)

func (r *objectResource) Metadata(_ context.Context, req resource.MetadataRequest, resp *resource.MetadataResponse) {
	resp.TypeName = req.ProviderTypeName + "_" + r.name
}

func (r *objectResource) Schema(_ context.Context, _ resource.SchemaRequest, resp *resource.SchemaResponse) {
	resp.Schema = schema.Schema{MarkdownDescription: r.description, Attributes: map[string]schema.Attribute{}}
	for _, a := range r.attributes {
		resp.Schema.Attributes[a.name] = a.toSchema()
	}
}

func (r *objectResource) Configure(_ context.Context, req resource.ConfigureRequest, _ *resource.ConfigureResponse) {
	r.provider, _ = req.ProviderData.(*configuredProvider)
}

func (r *objectResource) ImportState(ctx context.Context, req resource.ImportStateRequest, resp *resource.ImportStateResponse) {
	resource.ImportStatePassthroughID(ctx, path.Root("id"), req, resp)
}

func (r *objectResource) ModifyPlan(ctx context.Context, req resource.ModifyPlanRequest, resp *resource.ModifyPlanResponse) {
	if !req.Plan.Raw.IsNull() {
		r.plan(req, resp)
	}
	if r.provider != nil {
		r.checkPlan(ctx, req, resp)
	}
}

// plan fills in defaults, and decides between an update and a replacement.
func (r *objectResource) plan(req resource.ModifyPlanRequest, resp *resource.ModifyPlanResponse) {
	config, state, plan := attributesOf(req.Config.Raw), attributesOf(req.State.Raw), values{}
	var changed []string
	for _, a := range r.attributes {
		current, exists := state[a.name]
		if !exists {
			plan[a.name] = a.plan(config, nil)
			continue
		}
		plan[a.name] = a.plan(config, &current)
		if plan[a.name].Equal(current) {
			continue
		}
		changed = append(changed, a.name)
		if a.has(immutable) {
			resp.RequiresReplace.Append(path.Root(a.name))
		}
	}

	for _, a := range r.attributes {
		if slices.ContainsFunc(a.changesWith, func(name string) bool { return slices.Contains(changed, name) }) {
			plan[a.name] = unknown(plan[a.name].Type())
		}
	}
	resp.Plan.Raw = tftypes.NewValue(req.Plan.Raw.Type(), plan)
}

// checkPlan fails the plan if the gateway would refuse one of its requests for this object.
func (r *objectResource) checkPlan(ctx context.Context, req resource.ModifyPlanRequest, resp *resource.ModifyPlanResponse) {
	check := planCheck{r, ctx, &resp.Diagnostics, attributesOf(req.Config.Raw)}
	ledger := r.provider.ledger
	state, _ := toJSON(req.State.Raw).(object)
	planned, _ := toJSON(resp.Plan.Raw).(object)
	ledger.recordReleases(state, planned)

	switch {
	case planned == nil:
		check.checkDelete(state)

	case state == nil:
		ledger.recordCreation(r.name, planned["name"])
		// Terraform plans a replacement twice: as an update, and then as a creation with the old private state.
		lastAnswer, _ := req.Private.GetKey(ctx, lastAnswerKey)
		old := ledger.find(r.name, planned, unplanned)
		if lastAnswer != nil {
			// Only with -replace has the first plan kept the object.
			if old = ledger.find(r.name, planned, kept); old == nil {
				return
			}
		}
		if old != nil {
			check.checkDelete(old)
		}
		check.checkCreate(old)

	case len(resp.RequiresReplace) > 0:
		ledger.record(r.name, state, replaced)
		check.checkDelete(state)
		check.checkCreate(state)

	default:
		ledger.record(r.name, state, kept)
		if !resp.Plan.Raw.Equal(req.State.Raw) {
			check.checkUpdate(attributesOf(resp.Plan.Raw), state)
		}
	}
}

func (r *objectResource) Create(ctx context.Context, req resource.CreateRequest, resp *resource.CreateResponse) {
	plan := attributesOf(req.Plan.Raw)
	body := r.createBody(plan)
	answer, err := r.run(ctx, &resp.Diagnostics, func(c call) (object, error) { return r.create(c, body) })
	if err != nil {
		r.report(&resp.Diagnostics, "Failed to create", err)
		return
	}
	resp.State.Raw = tftypes.NewValue(req.Plan.Raw.Type(), completed(plan, answer))
	resp.Diagnostics.Append(r.remember(ctx, resp.Private, answer)...)
}

func (r *objectResource) Read(ctx context.Context, req resource.ReadRequest, resp *resource.ReadResponse) {
	answer, err := r.run(ctx, &resp.Diagnostics, func(c call) (object, error) { return r.read(c, toJSON(req.State.Raw).(object)) })
	if errors.Is(err, errGone) {
		resp.State.RemoveResource(ctx)
		return
	}
	if err != nil {
		r.report(&resp.Diagnostics, "Failed to read", err)
		return
	}
	saved, diagnostics := req.Private.GetKey(ctx, lastAnswerKey)
	resp.Diagnostics.Append(diagnostics...)
	var last object
	isImported := json.Unmarshal(saved, &last) != nil

	state := attributesOf(req.State.Raw)
	for _, a := range r.attributes {
		valueType := state[a.name].Type()
		value, isAnswered := answer[a.name]
		switch {
		case isImported && !isAnswered && a.fallback != nil:
			state[a.name] = fromJSON(valueType, a.fallback(func(string) bool { return false }))
		case a.has(unreadable) && !isAnswered:
		case isImported || !a.isInput() || !reflect.DeepEqual(value, last[a.name]):
			state[a.name] = fromJSON(valueType, value)
		}
	}
	resp.State.Raw = tftypes.NewValue(req.State.Raw.Type(), state)
	r.provider.ledger.record(r.name, toJSON(resp.State.Raw).(object), unplanned)
	resp.Diagnostics.Append(r.remember(ctx, resp.Private, answer)...)
}

func (r *objectResource) Update(ctx context.Context, req resource.UpdateRequest, resp *resource.UpdateResponse) {
	plan, state := attributesOf(req.Plan.Raw), toJSON(req.State.Raw).(object)
	answer, err := r.run(ctx, &resp.Diagnostics, func(c call) (object, error) {
		if r.update == nil {
			return r.read(c, state)
		}
		return r.update(c, state, r.updateBody(plan, state))
	})
	if err != nil {
		r.report(&resp.Diagnostics, "Failed to update", err)
		return
	}
	resp.State.Raw = tftypes.NewValue(req.Plan.Raw.Type(), completed(plan, answer))
	resp.Diagnostics.Append(r.remember(ctx, resp.Private, answer)...)
}

func (r *objectResource) Delete(ctx context.Context, req resource.DeleteRequest, resp *resource.DeleteResponse) {
	_, err := r.run(ctx, &resp.Diagnostics, func(c call) (object, error) { return r.delete(c, toJSON(req.State.Raw).(object)) })
	if err != nil && !errors.Is(err, errGone) {
		r.report(&resp.Diagnostics, "Failed to delete", err)
	}
}

func (r *objectResource) createBody(plan values) object {
	body := object{}
	for _, a := range r.attributes {
		if value := toJSON(plan[a.name]); a.isInput() && !a.has(local) && value != nil {
			body[a.name] = value
		}
	}
	return body
}

// updateBody sets every mutable attribute, because the API keeps what an update omits.
func (r *objectResource) updateBody(plan values, state object) object {
	body := object{}
	for _, a := range r.attributes {
		if !a.isInput() || a.has(immutable|local) {
			continue
		}
		value := toJSON(plan[a.name])
		if plan[a.name].Type().Is(tftypes.Map{}) {
			value = withRemovedKeys(value, state[a.name])
		}
		if value == nil && !a.has(assigned) {
			value = a.unsetValue()
		}
		if value != nil {
			body[a.name] = value
		}
	}
	return body
}

// withRemovedKeys adds an empty value, which removes a label, for each key that only current has.
func withRemovedKeys(planned, current any) object {
	merged := object{}
	old, _ := current.(object)
	for key := range old {
		merged[key] = ""
	}
	wanted, _ := planned.(object)
	for key, value := range wanted {
		merged[key] = value
	}
	return merged
}

// completed fills in the values that were unknown in the plan.
func completed(plan values, answer object) values {
	for name, value := range plan {
		if !value.IsKnown() {
			plan[name] = fromJSON(value.Type(), answer[name])
		}
	}
	return plan
}

func (r *objectResource) remember(ctx context.Context, private privateState, answer object) diag.Diagnostics {
	inputs := object{}
	for _, a := range r.attributes {
		if a.isInput() {
			inputs[a.name] = answer[a.name]
		}
	}
	encoded, err := json.Marshal(inputs)
	must(err)
	return private.SetKey(ctx, lastAnswerKey, encoded)
}

func (r *objectResource) run(ctx context.Context, diagnostics *diag.Diagnostics, operation func(call) (object, error)) (object, error) {
	if r.provider == nil {
		return nil, errors.New("the provider's configuration depends on values that are not known yet; apply those first")
	}
	return operation(call{r.provider.client, ctx, diagnostics})
}

// report adds an error, at the attribute that has caused it if the gateway says which. The kind's name follows action.
func (r *objectResource) report(diagnostics *diag.Diagnostics, action string, err error) {
	summary := action + " the " + strings.ReplaceAll(r.name, "_", " ")
	detail := err.Error()
	var problem *apiError
	if !errors.As(err, &problem) {
		diagnostics.AddError(summary, detail)
		return
	}

	if problem.MaybeApplied {
		detail += "\n\nThe change may have been made. If the object now exists but is not in the state, import it."
	}
	if problem.Reason == "group_has_agents" {
		detail += "\n\nA new name or customer also deletes the group. To allow that, first apply `force_destroy = true`."
	}
	if at, ok := r.locate(problem); ok {
		diagnostics.AddAttributeError(at, summary, detail)
	} else {
		diagnostics.AddError(summary, detail)
	}
}

// locate returns the attribute that a refusal is about.
func (r *objectResource) locate(problem *apiError) (path.Path, bool) {
	candidates := attributesByReason[problem.Reason]
	if problem.Field != nil {
		candidates = append([]string{*problem.Field}, candidates...)
	}
	for _, candidate := range candidates {
		if at, ok := r.pathOf(candidate); ok {
			return at, true
		}
	}
	return path.Empty(), false
}

// pathOf returns the top-level attribute of a field such as `postgres.tls.pin` or `allow[0]`. For a nested path,
// Terraform would point at the whole resource instead. The gateway's message has the full name.
func (r *objectResource) pathOf(field string) (path.Path, bool) {
	field, _, _ = strings.Cut(field, "[")
	name, _, _ := strings.Cut(field, ".")
	for _, a := range r.attributes {
		if a.name == name {
			return path.Root(name), true
		}
	}
	return path.Empty(), false
}

func encode(body object) io.Reader {
	encoded, err := json.Marshal(body)
	must(err)
	return bytes.NewReader(encoded)
}
