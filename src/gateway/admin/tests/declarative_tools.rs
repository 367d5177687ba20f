//! Tests of the behavior that declarative tools such as Terraform and Ansible rely on.

use serde_json::{Value, json};

use super::{gateway::TestGateway, rest::send_rest};

#[tokio::test]
async fn created_record_is_immediately_readable_by_name_on_any_gateway() {
    let remote = TestGateway::new().await;
    let local = remote.start_peer().await;
    let _site = remote.start_site("site").await;
    for (kind, fields) in [
        ("customers", json!({ "name": "it" })),
        ("groups", json!({ "name": "it" })),
        ("users", json!({ "name": "it", "role": "viewer" })),
        ("callers", json!({ "name": "it", "allow": ["site/*"] })),
        (
            "groups/site/resources",
            json!({ "name": "it", "target": "db.corp:5432", "policy": "sticky" }),
        ),
    ] {
        for (writer, reader) in [(&local, &remote), (&remote, &local)] {
            let token = remote.admin_token();
            let create = async || {
                send_rest(writer, token, &format!("POST /v1/{kind}"), fields.clone())
                    .await
                    .0
            };
            let delete = async || {
                send_rest(writer, token, &format!("DELETE /v1/{kind}/it"), Value::Null)
                    .await
                    .0
            };
            let read =
                async || send_rest(reader, token, &format!("GET /v1/{kind}/it"), Value::Null).await;
            assert_eq!(create().await, 201, "{kind}");
            let (_, _, found) = read().await;
            for (field, value) in fields.as_object().unwrap() {
                assert_eq!(&found[field], value, "{kind}: {found}");
            }
            assert_eq!(create().await, 409, "{kind}");
            assert!(matches!(delete().await, 200 | 204), "{kind}");
            assert_eq!((read().await.0, delete().await), (404, 404), "{kind}");
        }
    }
}

#[tokio::test]
async fn repeated_delete_spares_customer_record_with_same_name() {
    let gateway = TestGateway::new().await;
    let call =
        async |line: &str, body| send_rest(&gateway, gateway.admin_token(), line, body).await;
    call("POST /v1/customers", json!({ "name": "acme" })).await;
    call(
        "POST /v1/groups",
        json!({ "name": "site", "customer": "acme" }),
    )
    .await;
    for (kind, mut fields) in [
        ("groups", json!({ "name": "it", "customer": "acme" })),
        (
            "users",
            json!({ "name": "it", "customer": "acme", "role": "viewer" }),
        ),
        (
            "callers",
            json!({ "name": "it", "customer": "acme", "allow": ["site/*"] }),
        ),
    ] {
        assert_eq!(
            call(&format!("POST /v1/{kind}"), fields.clone()).await.0,
            201,
            "{kind}"
        );
        fields.as_object_mut().unwrap().remove("customer");
        assert_eq!(
            call(&format!("POST /v1/{kind}"), fields).await.0,
            201,
            "{kind}"
        );
        let deleted = if kind == "users" { 200 } else { 204 };
        assert_eq!(
            call(&format!("DELETE /v1/{kind}/it"), Value::Null).await.0,
            deleted,
            "{kind}"
        );
        let (status, _, problem) = call(&format!("DELETE /v1/{kind}/it"), Value::Null).await;
        assert_eq!(status, 404, "{kind}");
        assert!(
            problem.to_string().contains("did you mean `acme/it`?"),
            "{problem}"
        );
        assert!(
            matches!(
                call(&format!("DELETE /v1/{kind}/acme%2Fit"), Value::Null)
                    .await
                    .0,
                200 | 204
            ),
            "{kind}"
        );
    }
}
