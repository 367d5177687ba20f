package provider

// Checks a plan with the gateway.
//
// Terraform deletes an object before it creates the replacement, so a refusal during apply comes too late. The plan
// therefore sends each of its requests as a dry run. The gateway's own rules decide. This file only knows which refusals
// do not count, because the plan will have removed their cause by the time it makes the request.

import (
	"context"
	"errors"
	"maps"
	"reflect"
	"slices"
	"strings"

	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-go/tftypes"
)

// What a dry run sends for a required value that is not known until apply, so that the gateway checks the rest.
var placeholders = object{
	"name":   "unknown",
	"group":  "unknown",
	"target": "unknown.invalid:1",
	"url":    "https://unknown.invalid/",
	"role":   "viewer",
	"allow":  []any{"unknown/unknown"},
}

// The other attributes that decide whether the gateway accepts the value of an attribute.
var dependencies = map[string][]string{"callers": {"listen", "http", "allowed_networks"}}

// The attribute whose value is in use, by the reason of the gateway's refusal. Any other `KIND_exists` is about `name`.
var conflictingAttributes = map[string]string{"external_id_exists": "external_id", "address_in_use": "listen"}

// planCheck checks the planned change to one object.
type planCheck struct {
	*objectResource
	ctx         context.Context
	diagnostics *diag.Diagnostics
	config      values
}

func (p planCheck) dryRun(operation func(call) (object, error)) error {
	_, err := p.run(context.WithValue(p.ctx, dryRunKey{}, true), p.diagnostics, operation)
	if hasReason(err, "dry_run") {
		return nil
	}
	return err
}

// checkCreate checks the creation of the configured object. replaced is the state of the one that is deleted first, or nil.
func (p planCheck) checkCreate(replaced object) {
	plan := values{}
	for _, a := range p.attributes {
		plan[a.name] = a.plan(p.config, nil)
	}
	body := p.withPlaceholders(p.createBody(plan))

	request := maps.Clone(body)
	if p.name == "resource" && replaced != nil && replaced["group"] == body["group"] {
		request["replaces"] = replaced["name"]
	}
	err := p.dryRun(func(c call) (object, error) { return p.create(c, request) })
	if replaced == nil || !p.isFreedByDeleting(replaced, body, err) {
		p.reportUnlessResolved("create", body, err)
	}
}

func (p planCheck) checkUpdate(plan values, state object) {
	body := p.withPlaceholders(p.updateBody(plan, state))
	if p.update != nil {
		err := p.dryRun(func(c call) (object, error) { return p.update(c, state, maps.Clone(body)) })
		p.reportUnlessResolved("update", body, err)
	}
}

func (p planCheck) checkDelete(state object) {
	err := p.dryRun(func(c call) (object, error) { return p.delete(c, state) })
	switch {
	case errors.Is(err, errGone):
	// Terraform plans a customer before its groups, so it is not known yet whether they go too.
	case hasReason(err, "customer_in_use"):
		p.diagnostics.AddWarning("The customer still has groups",
			"Deleting customer `"+state["name"].(string)+"` will fail unless this plan deletes all of its groups.")
	default:
		p.reportUnlessResolved("delete", nil, err)
	}
}

// withPlaceholders replaces the unknown values that a request cannot do without, and drops the unknown items of lists.
func (p planCheck) withPlaceholders(body object) object {
	for name, configured := range p.config {
		if configured.IsFullyKnown() {
			continue
		}
		if items, ok := body[name].([]any); ok {
			body[name] = slices.DeleteFunc(items, func(item any) bool { return item == nil })
		}
		if placeholder, ok := placeholders[name]; ok && isEmpty(body[name]) {
			body[name] = placeholder
		}
	}
	return body
}

// isFreedByDeleting reports whether err is only about something that the replaced object holds.
func (p planCheck) isFreedByDeleting(replaced, body object, err error) bool {
	var problem *apiError
	if !errors.As(err, &problem) {
		return false
	}
	if problem.Reason == "quota_exceeded" || problem.Reason == "too_many_webhooks" {
		return true
	}

	name, ok := conflictingAttributes[problem.Reason]
	if !ok && strings.HasSuffix(problem.Reason, "_exists") {
		name = "name"
	}
	if name == "listen" {
		// Within one group, the gateway has taken the deletion into account.
		return replaced["group"] != body["group"] && isSameValue(name, replaced[name], body[name])
	}
	return name != "" && isSameValue(name, replaced[name], body[name]) && hasSameParent(replaced, body)
}

// isSameValue compares a value in the state with a configured one, in which `listen` may be just a port.
func isSameValue(name string, held, wanted any) bool {
	address, _ := held.(string)
	if port, ok := wanted.(string); ok && name == "listen" && strings.HasSuffix(address, ":"+port) {
		return true
	}
	return reflect.DeepEqual(held, wanted)
}

func (p planCheck) reportUnlessResolved(verb string, body object, err error) {
	var problem *apiError
	if err == nil || errors.As(err, &problem) && p.mayBeResolved(problem, body) {
		return
	}

	// A pipeline may plan with a viewer's token, and apply with another one.
	if hasReason(err, "permission_denied") {
		p.diagnostics.AddWarning("The gateway has not checked this change", err.Error())
		return
	}
	p.report(p.diagnostics, "Cannot "+verb, err)
}

// mayBeResolved reports whether a refusal may be due to a value that is not known, or an object that is not created, yet.
func (p planCheck) mayBeResolved(problem *apiError, body object) bool {
	if body == nil {
		return false
	}
	if kind, ok := strings.CutPrefix(problem.Reason, "unknown_"); ok && p.provider.ledger.willCreateAny(kind, namesIn(body)) {
		return true
	}
	if name, ok := conflictingAttributes[problem.Reason]; ok && p.provider.ledger.willRelease(name, body[name]) {
		return true
	}

	at, isAtAttribute := p.locate(problem)
	for name, configured := range p.config {
		if configured.IsFullyKnown() {
			continue
		}
		// A block of settings decides the type, and with it what every other attribute may be.
		_, isBlock := configured.Type().(tftypes.Object)
		if !isAtAttribute || isBlock && !configured.IsKnown() {
			return true
		}
		root := at.Steps()[0].String()
		if name == root || slices.Contains(dependencies[root], name) {
			return true
		}
	}
	return false
}

// namesIn returns each part of the qualified names by which body refers to other objects.
func namesIn(body object) (names []string) {
	references, _ := body["allow"].([]any)
	for _, reference := range append(slices.Clone(references), body["customer"], body["group"]) {
		if text, ok := reference.(string); ok {
			names = append(names, strings.Split(text, "/")...)
		}
	}
	return names
}

// hasSameParent reports whether body may belong to the same customer and group as the object with this state.
func hasSameParent(state, body object) bool {
	for _, name := range []string{"customer", "group"} {
		if body[name] != nil && body[name] != placeholders[name] && body[name] != state[name] {
			return false
		}
	}
	return true
}

func hasReason(err error, reason string) bool {
	var problem *apiError
	return errors.As(err, &problem) && problem.Reason == reason
}
