//! Tests of what a setup file owns, and so removes.

use axum::body::Body;
use serde_json::{Value, json};
use warren_api::WARNING_HEADER;

use super::{gateway::TestGateway, rest::send_rest};

const CALLER_TOKEN: &str = "wrn_caller0123456789abcdef0123456789ab";
const USER_TOKEN: &str = "wrn_user0123456789abcdef0123456789abcd";
const EVERYTHING: &str = "
owner: git
customers: {acme: {display_name: Acme}}
groups:
  acme/site:
    labels: {tier: gold}
    destinations: {allow: ['*.corp']}
    resources: {db: {target: 'db.corp:1', labels: {a: b}}}
callers: {acme/etl: {allow: [site/db], token: {env: CALLER}}}
users: {acme/ann: {role: viewer, group: site, token: {env: USER}}}
webhooks: {acme/ops: {url: 'https://hooks.example.com/secret-path', secret: {env: SECRET}}}
";
const NOTHING: &str = "{owner: git, groups: {}}";

/// A user of a test gateway.
struct User<'a>(&'a TestGateway, String);

impl<'a> User<'a> {
    fn admin(gateway: &'a TestGateway) -> Self {
        Self(gateway, gateway.admin_token().to_owned())
    }

    async fn create_user(&self, fields: Value) -> Self {
        let created = self.send("POST /v1/users", fields).await;
        Self(self.0, created["token"].as_str().unwrap().to_owned())
    }

    async fn send(&self, request: &str, body: Value) -> Value {
        let (status, _, response) = send_rest(self.0, &self.1, request, body).await;
        assert!(status < 300, "{request}: {response}");
        response
    }

    async fn status_of(&self, path: &str) -> u16 {
        let request = format!("GET /v1/{path}");
        send_rest(self.0, &self.1, &request, Value::Null).await.0
    }

    async fn apply_with(&self, document: &str, options: Value) -> Value {
        self.send("POST /v1/apply", request(document, options))
            .await
    }

    /// Returns each change as `ACTION KIND NAME`.
    async fn apply(&self, document: &str) -> Vec<String> {
        let response = self.apply_with(document, json!({})).await;
        list(&response["changes"], &["action", "kind", "name"])
    }

    /// Returns each error as `PATH MESSAGE`.
    async fn errors(&self, document: &str, take_over: bool) -> Vec<String> {
        let options = json!({"dry_run": true, "take_over": take_over});
        let response = self.apply_with(document, options).await;
        list(&response["errors"], &["path", "message"])
    }

    /// Makes a change, and returns its warning.
    async fn warning_of(&self, line: &str, body: Value) -> Option<String> {
        let (method, path) = line.split_once(' ').unwrap();
        let request = hyper::Request::builder()
            .method(method)
            .uri(format!("/v1/{path}"))
            .header("authorization", format!("Bearer {}", self.1));
        let request = request.body(Body::from(body.to_string())).unwrap();
        let response = self.0.handle_http(request).await;
        assert!(response.status().is_success(), "{line}: {response:?}");
        let warning = response.headers().get(WARNING_HEADER);
        warning.map(|text| text.to_str().unwrap().to_owned())
    }
}

fn request(document: &str, mut options: Value) -> Value {
    options["document"] = document.into();
    options["values"] = json!([
        {"source": "env:CALLER", "value": CALLER_TOKEN},
        {"source": "env:USER", "value": USER_TOKEN},
        {"source": "env:SECRET", "value": format!("whsec_{}", "A".repeat(32))},
    ]);
    options
}

fn list(entries: &Value, keys: &[&str]) -> Vec<String> {
    let describe = |entry: &Value| {
        let words = keys.iter().map(|key| entry[key].as_str().unwrap());
        words.collect::<Vec<_>>().join(" ")
    };
    entries.as_array().unwrap().iter().map(describe).collect()
}

#[tokio::test]
async fn file_removes_what_has_left_it_and_nothing_else() {
    let gateway = TestGateway::new().await;
    let admin = User::admin(&gateway);
    let created = admin.apply_with(EVERYTHING, json!({})).await;
    assert!(!created.to_string().contains("secret-path"), "{created}");
    assert_eq!(admin.apply(EVERYTHING).await, [""; 0]);
    let ann = User(&gateway, USER_TOKEN.to_owned());
    assert_eq!(ann.status_of("groups/site").await, 200);

    admin
        .send("POST /v1/customers", json!({"name": "sdk"}))
        .await;
    admin.apply("{owner: other, groups: {other: {}}}").await;
    let expected = [
        "delete caller acme/etl",
        "delete user acme/site/ann",
        "delete webhook acme/ops",
        "delete group acme/site",
        "delete resource acme/site/db",
        "delete customer acme",
    ];
    let response = admin.apply_with(NOTHING, json!({"prune": true})).await;
    assert_eq!(
        list(&response["changes"], &["action", "kind", "name"]),
        expected
    );
    assert_eq!(admin.apply(NOTHING).await, [""; 0]);
    assert_eq!(ann.status_of("whoami").await, 401);
    for path in ["customers/sdk", "groups/other"] {
        assert_eq!(admin.status_of(path).await, 200, "{path}");
    }
}

#[tokio::test]
async fn settings_are_removed_only_by_the_file_that_declared_them() {
    let gateway = TestGateway::new().await;
    let admin = User::admin(&gateway);
    let by_hand = json!({"name": "site", "external_id": "x"});
    admin.send("POST /v1/groups", by_hand).await;
    admin
        .apply("groups: {site: {bandwidth: 1Mbit, resources: {mine: {target: 'a:1'}}}}")
        .await;
    let declared = "{owner: git, groups: {site: {expected_agents: 2, destinations: {deny: [x]}, \
                    resources: {db: {target: 'a:2'}}}}}";
    admin.apply(declared).await;
    admin.apply(NOTHING).await;

    let group = admin.send("GET /v1/groups/site", Value::Null).await;
    assert_eq!(
        (&group["external_id"], &group["expected_agents"]),
        (&json!("x"), &json!(0))
    );
    let config = admin.send("GET /v1/groups/site/config", Value::Null).await;
    let config = config["document"].as_str().unwrap();
    for (key, is_kept) in [
        ("bandwidth", true),
        ("mine", true),
        ("deny", false),
        ("db", false),
    ] {
        assert_eq!(
            config.contains(&format!("{key}:")),
            is_kept,
            "{key}: {config}"
        );
    }
}

#[tokio::test]
async fn group_and_customer_are_kept_while_others_use_them() {
    let user = json!({"name": "bob", "role": "viewer", "group": "site"});
    let resource = json!({"name": "web", "target": "web.corp:1"});
    let webhook = json!({"customer": "acme", "url": "https://example.com"});
    for (path, body, kept) in [
        ("users", user, 2),
        ("groups/site/resources", resource, 2),
        ("tokens", json!({"group": "site"}), 2),
        ("webhooks", webhook, 1),
    ] {
        let gateway = TestGateway::new().await;
        let admin = User::admin(&gateway);
        admin.apply(EVERYTHING).await;
        admin.send(&format!("POST /v1/{path}"), body).await;
        let response = admin.apply_with(NOTHING, json!({})).await;
        assert_eq!(
            response["warnings"].as_array().unwrap().len(),
            kept,
            "{response}"
        );
        assert_eq!(admin.status_of("customers/acme").await, 200);
        assert_eq!(admin.status_of("groups/site/resources/db").await, 404);
        assert_eq!(admin.status_of("callers/acme%2Fetl").await, 404);
        let again = admin.apply_with(NOTHING, json!({})).await;
        assert_eq!(
            (&again["changes"], &again["warnings"]),
            (&json!([]), &json!([]))
        );
    }
}

#[tokio::test]
async fn object_of_another_file_is_an_error_until_it_is_taken_over() {
    let gateway = TestGateway::new().await;
    let admin = User::admin(&gateway);
    admin.apply(EVERYTHING).await;
    let renamed = EVERYTHING.replace("owner: git", "owner: renamed");
    let errors = admin.errors(&renamed, false).await;
    assert_eq!(errors.len(), 8, "{errors:#?}");
    assert!(errors.iter().all(|error| error.contains("`git`")));

    admin.apply_with(&renamed, json!({"take_over": true})).await;
    assert_eq!(admin.apply(NOTHING).await, [""; 0]);
    let removed = admin.apply(&NOTHING.replace("git", "renamed")).await;
    assert_eq!(removed.len(), 6, "{removed:?}");
}

#[tokio::test]
async fn customer_cannot_make_the_operators_file_fail() {
    let gateway = TestGateway::new().await;
    let admin = User::admin(&gateway);
    admin.apply(EVERYTHING).await;
    let fields = json!({"name": "bob", "role": "admin", "customer": "acme"});
    let tenant = admin.create_user(fields).await;
    // The same name is another owner.
    assert_eq!(tenant.apply(NOTHING).await, [""; 0]);
    let with = |name| {
        format!(
            "{{owner: git, groups: {{acme/site: {{resources: {{{name}: {{target: 'a.corp:1'}}}}}}}}}}"
        )
    };
    assert_eq!(tenant.errors(&with("db"), true).await.len(), 1);
    let without_owner = with("db").replace("owner: git, ", "");
    assert_eq!(tenant.errors(&without_owner, true).await.len(), 1);
    tenant.apply(&with("web")).await;
    assert_eq!(admin.errors(&with("web"), false).await, [""; 0]);
}

#[tokio::test]
async fn change_by_hand_names_the_owner_and_shows_as_drift() {
    let gateway = TestGateway::new().await;
    let admin = User::admin(&gateway);
    admin.apply(EVERYTHING).await;
    let webhooks = admin.send("GET /v1/webhooks", Value::Null).await;
    let webhook = format!(
        "PATCH webhooks/{}",
        webhooks["webhooks"][0]["id"].as_str().unwrap()
    );
    let unowned = json!({"name": "web", "target": "web.corp:1"});
    assert_eq!(
        admin
            .warning_of("POST groups/site/resources", unowned)
            .await,
        None
    );
    for (request, body) in [
        ("PATCH customers/acme", json!({"display_name": "x"})),
        ("PATCH groups/site", json!({"labels": {"tier": "x"}})),
        (
            "PATCH groups/site/resources/db",
            json!({"description": "x"}),
        ),
        (
            "PATCH groups/site/resources/db",
            json!({"labels": {"a": "x"}}),
        ),
        ("PATCH callers/acme%2Fetl", json!({"allow": ["site/*"]})),
        (&webhook, json!({"description": "x"})),
    ] {
        let warning = admin.warning_of(request, body).await.unwrap_or_default();
        assert!(warning.contains("`git`"), "{request}: {warning}");
        assert_eq!(admin.apply(EVERYTHING).await.len(), 1, "{request}");
    }
    for request in [
        "DELETE users/acme%2Fsite%2Fann",
        "DELETE callers/acme%2Fetl",
    ] {
        assert!(
            admin.warning_of(request, json!({})).await.is_some(),
            "{request}"
        );
    }
}

#[tokio::test]
async fn declared_user_gains_nothing_that_the_applying_user_lacks() {
    let gateway = TestGateway::new().await;
    let admin = User::admin(&gateway);
    let operator = admin
        .create_user(json!({"name": "op", "role": "operator"}))
        .await;
    let guest = json!({"name": "guest", "role": "admin", "ttl": "600s"});
    let guest = admin.create_user(guest).await;
    for (user, name, expected) in [
        (&operator, "ann", "permission denied"),
        (&guest, "ann", "outlive"),
        (&guest, "guest", "who applies it"),
        (&admin, "admin", "first admin"),
    ] {
        let document = format!("users: {{{name}: {{role: admin, token: {{env: USER}}}}}}");
        let errors = user.errors(&document, false).await.join("\n");
        assert!(errors.contains(expected), "{name}: {errors}");
    }
}

#[tokio::test]
async fn revoked_token_holds_back_only_its_own_holder() {
    let gateway = TestGateway::new().await;
    let admin = User::admin(&gateway);
    admin.apply(EVERYTHING).await;
    admin
        .send("DELETE /v1/callers/acme%2Fetl", Value::Null)
        .await;
    let body = request(&EVERYTHING.replace("\nusers:", "\n#"), json!({}));
    let (status, _, problem) = send_rest(&gateway, &admin.1, "POST /v1/apply", body).await;
    assert!(
        status == 400 && problem.to_string().contains("callers.acme/etl.token"),
        "{problem}"
    );
    assert_eq!(admin.status_of("callers/acme%2Fetl").await, 404);
    assert_eq!(
        User(&gateway, USER_TOKEN.to_owned())
            .status_of("whoami")
            .await,
        401
    );
}

#[tokio::test]
async fn edit_that_would_widen_access_unnoticed_is_an_error() {
    let gateway = TestGateway::new().await;
    let admin = User::admin(&gateway);
    admin.apply(EVERYTHING).await;
    admin
        .send(
            "POST /v1/locks",
            json!({"kind": "caller", "target": "acme/etl"}),
        )
        .await;
    for (old, new, expected) in [
        ("acme/etl", "acme/renamed", "is locked"),
        (
            "allow: [site/db]",
            "expires_at: , allow: [site/db]",
            "must not be empty",
        ),
        (
            "role: viewer",
            "expires_at: , role: viewer",
            "must not be empty",
        ),
        ("group: site, ", "", "needs a new token"),
    ] {
        let errors = admin
            .errors(&EVERYTHING.replace(old, new), false)
            .await
            .join("\n");
        assert!(errors.contains(expected), "{new}: {errors}");
    }
    let operator = admin
        .create_user(json!({"name": "op", "role": "operator"}))
        .await;
    let errors = operator
        .errors("{owner: op, groups: {acme/site: {}}}", true)
        .await;
    assert!(errors.concat().contains("only an admin"), "{errors:?}");
}

#[tokio::test]
async fn removing_a_user_names_the_credentials_that_outlive_it() {
    let gateway = TestGateway::new().await;
    let admin = User::admin(&gateway);
    admin
        .apply("{owner: git, users: {eve: {role: admin, token: {env: USER}}}}")
        .await;
    let eve = User(&gateway, USER_TOKEN.to_owned());
    eve.create_user(json!({"name": "spare", "role": "admin"}))
        .await;
    for dry_run in [true, false] {
        let response = admin.apply_with(NOTHING, json!({"dry_run": dry_run})).await;
        let warnings = response["warnings"].to_string();
        assert!(warnings.contains("user spare"), "{response}");
    }
}

#[tokio::test]
async fn file_cannot_come_to_own_what_its_user_may_not_delete() {
    let gateway = TestGateway::new().await;
    let admin = User::admin(&gateway);
    let document = "{owner: git, users: {ann: {role: admin, token: {env: USER}}}}";
    admin.apply(&document.replace("owner: git, ", "")).await;
    let fields = json!({"name": "op", "role": "operator"});
    let operator = admin.create_user(fields).await;

    let errors = operator.errors(document, false).await.join("\n");
    assert!(
        errors.contains("`users.delete` requires the admin role"),
        "{errors}"
    );
    let body = request(document, json!({}));
    send_rest(&gateway, &operator.1, "POST /v1/apply", body).await;
    assert_eq!(admin.apply(NOTHING).await, [""; 0]);

    // What the operator could delete by hand, its file may own.
    admin.apply("groups: {site: {}}").await;
    operator
        .apply("{owner: ci, callers: {etl: {allow: ['site/*']}}}")
        .await;
}

#[tokio::test]
async fn conflict_skips_its_customer_but_never_a_removal() {
    let gateway = TestGateway::new().await;
    let admin = User::admin(&gateway);
    let document = |resources: &str, callers: &str| {
        let group = format!("{{resources: {{db: {{target: 'db.corp:1'}}, {resources}}}}}");
        format!(
            "{{owner: git, customers: [acme, globex], groups: {{acme/site: {group}, globex/site: {group}}}, callers: {{{callers}}}}}"
        )
    };
    let leaked = "acme/leaked: {allow: [site/db]}, globex/leaked: {allow: [site/db]}";
    let kept = "acme/kept: {allow: [site/db], token: {env: CALLER}}";
    admin
        .apply(&document(
            "old: {target: 'old.corp:1'}",
            &format!("{leaked}, {kept}"),
        ))
        .await;
    let tighten = json!({"callers": "token"});
    admin
        .send("PATCH /v1/groups/acme%2Fsite/resources/db", tighten)
        .await;

    let rotated = kept.replace("CALLER", "USER");
    let changed = document(
        "web: {target: 'web.corp:1'}",
        &format!("globex/new: {{allow: [site/db]}}, {rotated}"),
    );
    let response = admin.apply_with(&changed, json!({})).await;
    assert_eq!(
        list(&response["errors"], &["path"]),
        ["groups.acme/site.resources.db"]
    );
    assert!(
        response["errors"]
            .to_string()
            .contains("skipped customer `acme`")
    );
    let mut changes = list(&response["changes"], &["action", "name"]);
    changes.sort();
    assert_eq!(
        changes,
        [
            "create globex/new",
            "create globex/site/web",
            "delete acme/leaked",
            "delete globex/leaked",
            "delete globex/site/old",
            "update acme/kept",
        ]
    );

    // The file still owns what it could not remove.
    let resolved = changed.replace("'db.corp:1'", "'db.corp:1', callers: token");
    assert!(
        admin
            .apply(&resolved)
            .await
            .contains(&"delete resource acme/site/old".to_owned())
    );

    // An error of the file itself holds back everything.
    let body = request(&document("", "acme/typo: {alow: []}"), json!({}));
    assert_eq!(
        send_rest(&gateway, &admin.1, "POST /v1/apply", body)
            .await
            .0,
        400
    );
    assert_eq!(admin.status_of("callers/globex%2Fnew").await, 200);
}

#[tokio::test]
async fn resources_of_all_groups_count_toward_one_quota() {
    let gateway = TestGateway::new().await;
    let admin = User::admin(&gateway);
    let group = "{resources: {db: {target: 'db.corp:1'}}}";
    let groups = format!("{{acme/a: {group}, acme/b: {group}, globex/a: {group}}}");
    admin
        .apply(&format!("{{customers: [acme, globex], groups: {groups}}}"))
        .await;
    let quotas = json!({"quotas": [{"name": "resources", "limit": 2}]});
    admin.send("PATCH /v1/customers/acme", quotas).await;
    let fields = json!({"name": "ann", "role": "admin", "customer": "acme"});
    let ann = admin.create_user(fields).await;

    let web = json!({"name": "web", "target": "web.corp:1"});
    let create = "POST /v1/groups/a/resources";
    let (status, _, problem) = send_rest(&gateway, &ann.1, create, web.clone()).await;
    assert_eq!(
        (status, &problem["reason"]),
        (409, &json!("quota_exceeded")),
        "{problem}"
    );
    admin
        .send("POST /v1/groups/globex%2Fa/resources", web.clone())
        .await;

    ann.send("DELETE /v1/groups/b/resources/db", Value::Null)
        .await;
    ann.send(create, web).await;
}

#[tokio::test]
async fn conflict_of_a_user_skips_the_customer_of_its_group() {
    let gateway = TestGateway::new().await;
    let admin = User::admin(&gateway);
    admin.apply("{customers: [acme]}").await;

    // The user's name has no customer, and the customer has deleted the group.
    let users = "{bob: {group: acme/site, role: viewer, token: {env: USER}}}";
    let document = format!("{{owner: git, groups: {{shared: {{}}}}, users: {users}}}");
    let response = admin.apply_with(&document, json!({})).await;
    assert!(
        response["errors"]
            .to_string()
            .contains("skipped customer `acme`"),
        "{response}"
    );
    assert_eq!(admin.status_of("groups/shared").await, 200);
}

#[tokio::test]
async fn customer_cannot_hold_up_a_caller_that_serves_others_too() {
    let gateway = TestGateway::new().await;
    let admin = User::admin(&gateway);
    admin
        .apply("{customers: [acme, globex], groups: {acme/own: {}, globex/site: {}}}")
        .await;
    let document = |groups: &str, allow: &str, token: &str| {
        let caller = format!("{{allow: ['globex/site/*', {allow}], token: {{env: {token}}}}}");
        format!("{{owner: git, groups: {{{groups}}}, callers: {{etl: {caller}}}}}")
    };
    admin.apply(&document("", "'acme/own/*'", "CALLER")).await;
    admin
        .send("DELETE /v1/groups/acme%2Fown", Value::Null)
        .await;

    // The token is replaced, without a grant of the group that the skipped customer does not get.
    let rotated = document("acme/new: {}", "'acme/own/*', 'acme/new/*'", "USER");
    let response = admin.apply_with(&rotated, json!({})).await;
    assert!(
        response["errors"]
            .to_string()
            .contains("skipped customer `acme`"),
        "{response}"
    );
    assert!(
        response["changes"].to_string().contains("+ new token"),
        "{response}"
    );
    let caller = admin.send("GET /v1/callers/etl", Value::Null).await;
    assert_eq!(caller["allow"], json!(["globex/site/*"]));

    admin
        .apply(&document("acme/new: {}", "'acme/new/*'", "USER"))
        .await;
    let caller = admin.send("GET /v1/callers/etl", Value::Null).await;
    assert_eq!(caller["allow"].as_array().unwrap().len(), 2);
}

#[tokio::test]
async fn customer_cannot_keep_a_token_or_a_grant_by_editing_its_caller() {
    let gateway = TestGateway::new().await;
    let admin = User::admin(&gateway);
    admin
        .apply("{customers: [acme, globex], groups: {acme/a: {}, acme/b: {}, acme/gone: {}}}")
        .await;
    let document = |token: &str, more: &str| {
        let allow = format!("['acme/a/*', 'acme/gone/*', {more}]");
        let etl = format!("{{allow: {allow}, token: {{env: {token}}}}}");
        let callers = format!("{{acme/etl: {etl}, shared: {{allow: {allow}}}}}");
        format!("{{owner: git, groups: {{globex/site: {{}}}}, callers: {callers}}}")
    };
    admin.apply(&document("CALLER", "'acme/b/*'")).await;

    // The file now adds a grant, and names a group that is missing.
    admin
        .send(
            "PATCH /v1/callers/acme%2Fetl",
            json!({"allow": ["acme/b/*"]}),
        )
        .await;
    admin
        .send("DELETE /v1/groups/acme%2Fgone", Value::Null)
        .await;

    let response = admin.apply_with(&document("USER", ""), json!({})).await;
    assert!(
        response["changes"].to_string().contains("+ new token"),
        "{response}"
    );
    for (caller, allow) in [("acme%2Fetl", json!([])), ("shared", json!(["acme/a/*"]))] {
        let request = format!("GET /v1/callers/{caller}");
        assert_eq!(admin.send(&request, Value::Null).await["allow"], allow);
    }
}

#[tokio::test]
async fn permission_that_a_customer_makes_necessary_skips_only_that_customer() {
    let gateway = TestGateway::new().await;
    let admin = User::admin(&gateway);
    admin
        .apply("{customers: [acme, globex], groups: {acme/site: {}, globex/site: {}}}")
        .await;
    let fields = json!({"name": "ci", "role": "operator"});
    let operator = admin.create_user(fields).await;
    let document = |callers: &str| {
        format!(
            "{{owner: ci, groups: {{acme/site: {{}}, globex/site: {{}}}}, callers: {{{callers}}}}}"
        )
    };
    operator
        .apply(&document("globex/leaked: {allow: ['site/*']}"))
        .await;

    admin
        .send("DELETE /v1/groups/acme%2Fsite", Value::Null)
        .await;
    assert_eq!(
        operator.apply(&document("")).await,
        ["delete caller globex/leaked"]
    );
    assert_eq!(admin.status_of("groups/acme%2Fsite").await, 404);
}
