package provider

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"strings"
	"time"

	"terraform-provider-warren/internal/api"
)

func kinds() []kind {
	return []kind{customerKind(), groupKind(), resourceKind(), registrationTokenKind(), callerKind(), userKind(), webhookKind()}
}

func customerKind() kind {
	body, answer := api.RequestBody("customersCreate"), api.Component("Customer")
	return kind{
		name:        "customer",
		description: "A tenant, which owns groups. Import it by name or ID.",
		attributes:  append(metadata(body), field(answer, "id", output), field(body, "name", required|immutable)),
		create: func(c call, body object) (object, error) {
			return c.decode(c.CustomersCreateWithBody(c.ctx, nil, jsonType, encode(body)))
		},
		read: func(c call, state object) (object, error) { return c.decode(c.CustomersGet(c.ctx, idOf(state))) },
		update: func(c call, state, body object) (object, error) {
			return c.decode(c.CustomersUpdateWithBody(c.ctx, idOf(state), nil, jsonType, encode(body)))
		},
		delete: func(c call, state object) (object, error) {
			return c.decode(c.CustomersDelete(c.ctx, idOf(state), nil))
		},
	}
}

func groupKind() kind {
	body, answer := api.RequestBody("groupsCreate"), api.Component("Group")
	forceDestroy := attribute{name: "force_destroy", traits: local | unreadable, schema: api.Schema{
		Type:        "boolean",
		Description: "Allow deleting the group while it has agents, which revokes them for good. Apply it before you destroy the group.",
	}}
	convert := func(group object, err error) (object, error) {
		if err == nil {
			group["qualified_name"] = qualify(group["customer"], group["name"])
		}
		return group, err
	}
	return kind{
		name:        "group",
		description: "The agents at one site. Import it by ID, `NAME` or `CUSTOMER/NAME`.",
		attributes: append(metadata(body),
			field(answer, "id", output),
			field(body, "name", required|immutable),
			customerAttribute("group"),
			field(body, "expected_agents", 0),
			forceDestroy.withDefault(false),
			text("qualified_name", "`NAME` or `CUSTOMER/NAME`, by which other objects refer to the group.", output),
		),
		create: func(c call, body object) (object, error) {
			return convert(c.decode(c.GroupsCreateWithBody(c.ctx, nil, jsonType, encode(body))))
		},
		read: func(c call, state object) (object, error) { return convert(c.decode(c.GroupsGet(c.ctx, idOf(state)))) },
		update: func(c call, state, body object) (object, error) {
			return convert(c.decode(c.GroupsUpdateWithBody(c.ctx, idOf(state), nil, jsonType, encode(body))))
		},
		delete: func(c call, state object) (object, error) {
			params := api.GroupsDeleteParams{Force: new(state["force_destroy"] == true)}
			return c.decode(c.GroupsDelete(c.ctx, idOf(state), &params))
		},
	}
}

// The types that have a settings block of the same name.
var resourceTypes = []string{"postgres", "mysql", "sqlserver", "ldap", "http", "folder", "commands"}

func resourceAttributes() []attribute {
	body, answer := api.RequestBody("resourcesCreate"), api.Component("Resource")
	resourceType := field(body, "type", immutable).describedAs("The kind of service. Defaults to that of the settings, or to `tcp`.")
	resourceType.fallback = func(isSet func(string) bool) any {
		for _, name := range resourceTypes {
			if isSet(name) {
				return name
			}
		}
		return "tcp"
	}
	policy := field(body, "policy", 0)
	policy.fallback = func(isSet func(string) bool) any {
		if isSet("folder") {
			return "active_standby"
		}
		return "p2c"
	}
	callers := field(body, "callers", 0).describedAs("Who can connect to the resource's port. Defaults to `networks` if " +
		"`allowed_networks` is set, and to `auto` otherwise, which never opens a port without authentication to the network.")
	callers.fallback = func(isSet func(string) bool) any {
		// An empty list counts as set, so that the gateway rejects it and does not open the port to everyone.
		if isSet("allowed_networks") {
			return "networks"
		}
		return "auto"
	}
	listen := field(body, "listen", assigned)
	listen.isEquivalent = func(configured, current string) bool { return strings.HasSuffix(current, ":"+configured) }
	attributes := append(metadata(body),
		text("id", "`GROUP/NAME`, as in a caller's `allow`.", output),
		groupAttribute("The `qualified_name` of the resource's group.", required),
		field(body, "name", required|immutable),
		field(body, "description", 0),
		field(body, "target", 0).describedAs("The HOST:PORT that agents connect to. Folders and commands have none."),
		field(body, "fallback_targets", 0).describedAs("Up to 7 more HOST:PORT addresses that agents use while `target` fails, in order."),
		field(body, "allowed_networks", unordered).describedAs("The IP addresses or CIDR ranges from which callers can connect."),
		field(body, "agents", 0).withReset(object{}),
		field(body, "health_check", 0).withReset(object{}),
		field(body, "when_down", 0).withDefault("refuse"),
		field(body, "compression", 0).withDefault("off"),
		field(body, "proxy_protocol", 0),
		field(body, "max_sessions", 0),
		field(body, "max_session_age", 0).withReset("none"),
		field(body, "bandwidth", 0).withReset("none"),
		field(body, "resume_timeout", 0).withReset("default"),
		field(answer, "host", output).changingWith("listen", "callers", "allowed_networks", "http"),
		resourceType, policy, callers, listen,
	)
	for _, name := range resourceTypes {
		attributes = append(attributes, field(body, name, 0))
	}
	return attributes
}

func resourceKind() kind {
	convert := func(resource object, err error) (object, error) {
		if err == nil {
			resource["id"] = qualify(resource["group"], resource["name"])
			resource["max_sessions"] = cmp.Or(resource["max_sessions"], any(0.0))
		}
		return resource, err
	}
	return kind{
		name: "resource",
		description: "A private service that a group's agents connect to. Its settings name secrets, and never hold their values. " +
			"If its group is offline, a change is saved with a warning, and takes effect when the group returns. Import it as `GROUP/NAME` or `CUSTOMER/GROUP/NAME`.",
		attributes: resourceAttributes(),
		create: func(c call, body object) (object, error) {
			group := body["group"].(string)
			delete(body, "group")
			// One offline site must not fail a change to the whole fleet.
			body["allow_pending"] = true
			return convert(c.decode(c.ResourcesCreateWithBody(c.ctx, group, nil, jsonType, encode(body))))
		},
		read: func(c call, state object) (object, error) {
			group, name := splitLast(idOf(state))
			if group == "" {
				return nil, errors.New("expected the ID GROUP/NAME or CUSTOMER/GROUP/NAME")
			}
			resource, err := convert(c.decode(c.ResourcesGet(c.ctx, group, name)))
			// Once a group without a customer is deleted, its name may resolve to a customer's group.
			if err == nil && state["name"] != nil && resource["id"] != idOf(state) {
				return nil, errGone
			}
			return resource, err
		},
		update: func(c call, state, body object) (object, error) {
			// Only an HTTP resource can do without its settings, and omitting them would keep its credentials.
			if state["type"] == "http" && body["http"] == nil {
				body["http"] = object{}
			}
			// The gateway takes any value of `callers` as consent to removing a resource's authentication.
			if body["callers"] == "auto" && state["callers"] == "auto" {
				delete(body, "callers")
				delete(body, "allowed_networks")
			}
			// Sending the address again would need the permission to choose it.
			if body["listen"] == state["listen"] {
				delete(body, "listen")
			}
			body["allow_pending"] = true
			group, name := splitLast(idOf(state))
			return convert(c.decode(c.ResourcesUpdateWithBody(c.ctx, group, name, nil, jsonType, encode(body))))
		},
		delete: func(c call, state object) (object, error) {
			group, name := splitLast(idOf(state))
			// A site that has been switched off must not block its own removal.
			return c.decode(c.ResourcesDelete(c.ctx, group, name, &api.ResourcesDeleteParams{AllowPending: new(true)}))
		},
	}
}

func registrationTokenKind() kind {
	body, answer, created := api.RequestBody("tokensCreate"), api.Component("Token"), api.Component("CreateToken")
	convert := func(token object, err error) (object, error) {
		if err == nil {
			token["group"] = qualify(token["customer"], token["group"])
		}
		return withTTL(token, err)
	}
	return kind{
		name: "registration_token",
		description: "A token with which agents enroll in a group. It is replaced if it is revoked, but not when it expires or is used up. " +
			"Destroying it does not affect the agents that have enrolled. Import it by ID.",
		attributes: []attribute{
			field(answer, "id", output),
			groupAttribute("The `qualified_name` of the group that agents enroll in.", required),
			ttlAttribute("Defaults to 1 hour, or to 365 days for an ephemeral token."),
			field(body, "max_uses", immutable),
			field(body, "require_approval", immutable),
			field(body, "ephemeral", immutable),
			field(body, "allow_relay", immutable),
			field(body, "agent_display_name", immutable|unreadable),
			field(body, "agent_external_id", immutable|unreadable),
			field(body, "agent_labels", immutable|unreadable),
			field(body, "site_key_placeholder", immutable|unreadable),
			field(answer, "expire_time", output),
			field(created, "token", secret).describedAs("The registration token."),
			field(created, "install", secret),
		},
		create: func(c call, body object) (object, error) {
			if err := encodeTTL(body); err != nil {
				return nil, err
			}
			created, err := c.decode(c.TokensCreateWithBody(c.ctx, nil, jsonType, encode(body)))
			return convert(flatten(created, "info"), err)
		},
		read:   func(c call, state object) (object, error) { return convert(findToken(c, state)) },
		delete: func(c call, state object) (object, error) { return c.decode(c.TokensRevoke(c.ctx, idOf(state), nil)) },
	}
}

// findToken searches the tokens of the state's group, or all tokens after an import.
func findToken(c call, state object) (object, error) {
	var params api.TokensListParams
	if group, ok := state["group"].(string); ok {
		params.Group = &group
	}
	for {
		page, err := c.decode(c.TokensList(c.ctx, &params))
		if err != nil {
			return nil, err
		}
		for _, entry := range page["tokens"].([]any) {
			token := entry.(object)
			if token["id"] == idOf(state) && token["state"] != "revoked" && token["state"] != "rotated" {
				return token, nil
			}
		}
		next, _ := page["next_page_token"].(string)
		if next == "" {
			return nil, errGone
		}
		params.PageToken = &next
	}
}

func callerKind() kind {
	body, answer := api.RequestBody("callersCreate"), api.Component("Caller")
	convert := func(caller object, err error) (object, error) {
		if err == nil {
			caller["customer"], caller["name"] = splitLast(caller["name"].(string))
		}
		return withTTL(caller, err)
	}
	return kind{
		name:        "caller",
		description: "An application's access to resources. To rotate its token, replace it. Import it by ID, `NAME` or `CUSTOMER/NAME`.",
		attributes: []attribute{
			field(answer, "id", output),
			field(body, "name", required|immutable),
			customerAttribute("caller"),
			field(body, "allow", required|unordered),
			ttlAttribute("By default, it lasts as long as the gateway allows."),
			field(body, "dedicated_port", immutable),
			field(body, "allowed_networks", immutable|unordered),
			field(answer, "dedicated_ports", output|sensitive).changingWith("allow"),
			field(answer, "create_time", output),
			field(answer, "expire_time", output),
			text("token", "The caller's token. It becomes null if the token is rotated outside Terraform.", secret),
		},
		create: func(c call, body object) (object, error) {
			if err := encodeTTL(body); err != nil {
				return nil, err
			}
			created, err := c.decode(c.CallersCreateWithBody(c.ctx, nil, jsonType, encode(body)))
			return convert(flatten(created, "caller"), err)
		},
		read: func(c call, state object) (object, error) {
			caller, err := convert(c.decode(c.CallersGet(c.ctx, idOf(state))))
			if err == nil && caller["create_time"] != state["create_time"] {
				caller["token"] = nil
			}
			return caller, err
		},
		update: func(c call, state, body object) (object, error) {
			return convert(c.decode(c.CallersUpdateWithBody(c.ctx, idOf(state), nil, jsonType, encode(body))))
		},
		delete: func(c call, state object) (object, error) { return c.decode(c.CallersDelete(c.ctx, idOf(state), nil)) },
	}
}

func userKind() kind {
	body, answer := api.RequestBody("usersCreate"), api.Component("User")
	return kind{
		name:        "user",
		description: "A user of the admin API, with an API token. Import it by ID, `NAME` or `SCOPE/NAME`.",
		attributes: []attribute{
			field(answer, "id", output),
			field(body, "name", required|immutable),
			field(body, "role", required|immutable),
			customerAttribute("user"),
			groupAttribute("The `qualified_name` of the group that the user is limited to. Cannot be combined with `customer`.", 0),
			ttlAttribute("By default, it lasts as long as the provider's own token."),
			field(answer, "expire_time", output),
			text("token", "The user's API token. Renewing it outside Terraform is not detected.", secret),
		},
		create: func(c call, body object) (object, error) {
			if err := encodeTTL(body); err != nil {
				return nil, err
			}
			created, err := c.decode(c.UsersCreateWithBody(c.ctx, nil, jsonType, encode(body)))
			return withTTL(flatten(created, "user"), err)
		},
		read:   func(c call, state object) (object, error) { return withTTL(c.decode(c.UsersGet(c.ctx, idOf(state)))) },
		delete: func(c call, state object) (object, error) { return c.decode(c.UsersDelete(c.ctx, idOf(state), nil)) },
	}
}

func webhookKind() kind {
	body, answer := api.RequestBody("webhooksCreate"), api.Component("Webhook")
	return kind{
		name:        "webhook",
		description: "An endpoint that receives lifecycle events. Import it by ID.",
		attributes: []attribute{
			field(answer, "id", output),
			// A URL often contains a token.
			field(body, "url", required|sensitive),
			customerAttribute("webhook"),
			field(body, "event_types", unordered).withDefault([]any{"*"}),
			field(body, "description", 0),
			field(answer, "paused", 0),
			text("secret", "The Standard Webhooks signing secret. Rotating it outside Terraform is not detected.", secret),
		},
		create: func(c call, body object) (object, error) {
			if body["paused"] == true {
				return nil, &apiError{api.Problem{Field: new("paused"), Detail: "a new webhook cannot be paused; create it first"}}
			}
			delete(body, "paused")
			created, err := c.decode(c.WebhooksCreateWithBody(c.ctx, nil, jsonType, encode(body)))
			return flatten(created, "webhook"), err
		},
		read: func(c call, state object) (object, error) { return c.decode(c.WebhooksGet(c.ctx, idOf(state))) },
		update: func(c call, state, body object) (object, error) {
			// In an update, an empty list would keep the current types.
			if isEmpty(body["event_types"]) {
				body["event_types"] = []any{"*"}
			}
			return c.decode(c.WebhooksUpdateWithBody(c.ctx, idOf(state), nil, jsonType, encode(body)))
		},
		delete: func(c call, state object) (object, error) { return c.decode(c.WebhooksDelete(c.ctx, idOf(state), nil)) },
	}
}

// The traits of a credential that the gateway generates.
const secret = output | unreadable | sensitive

func metadata(body api.Schema) []attribute {
	return []attribute{
		field(body, "display_name", 0),
		field(body, "external_id", 0),
		field(body, "labels", 0).describedAs("Up to 32 key-value pairs of your own. They never affect routing."),
	}
}

func customerAttribute(subject string) attribute {
	return text("customer", "The name of the customer that the "+subject+" belongs to. Defaults to the scope of the provider's token.", assigned|immutable)
}

func groupAttribute(description string, traits trait) attribute {
	return text("group", description, traits|immutable)
}

func ttlAttribute(byDefault string) attribute {
	ttl := text("ttl", "How long the token is valid, such as `30m` or `720h`. "+byDefault, assigned|immutable)
	ttl.isEquivalent = func(configured, current string) bool {
		one, err := time.ParseDuration(configured)
		other, _ := time.ParseDuration(current)
		return err == nil && one == other
	}
	return ttl
}

// encodeTTL converts `ttl` to the API's format, which has only seconds.
func encodeTTL(body object) error {
	text, ok := body["ttl"].(string)
	if !ok {
		return nil
	}
	ttl, err := time.ParseDuration(text)
	// Zero would mean "never expires".
	if err != nil || ttl < time.Second {
		return &apiError{api.Problem{Field: new("ttl"), Detail: "ttl: expected a duration such as `30m` or `720h`"}}
	}
	body["ttl"] = fmt.Sprintf("%ds", ttl/time.Second)
	return nil
}

// withTTL adds `ttl` to a credential that expires.
func withTTL(credential object, err error) (object, error) {
	created, _ := time.Parse(time.RFC3339, fmt.Sprint(credential["create_time"]))
	if expires, invalid := time.Parse(time.RFC3339, fmt.Sprint(credential["expire_time"])); invalid == nil {
		credential["ttl"] = expires.Sub(created).String()
	}
	return credential, err
}

// flatten merges the object under key with the secrets that are returned beside it.
func flatten(created object, key string) object {
	inner, _ := created[key].(object)
	if inner != nil {
		maps.Copy(created, inner)
	}
	return created
}

func idOf(state object) string { return state["id"].(string) }

func qualify(scope, name any) string {
	return strings.TrimPrefix(fmt.Sprintf("%s/%s", scope, name), "/")
}

func splitLast(qualified string) (scope, name string) {
	slash := strings.LastIndex(qualified, "/")
	return qualified[:max(slash, 0)], qualified[slash+1:]
}
