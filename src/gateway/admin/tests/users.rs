//! Tests of the `Users` service.
use tonic::Code;
use warren_api::{
    time,
    v1::{
        self, CreateCustomerRequest, CreateGroupRequest, CreateUserRequest, DeleteUserRequest,
        ListAuditRequest, ListGroupsRequest, ListUsersRequest, RenewUserRequest,
    },
};
use warren_core::id::UserId;
use warren_identity::secret;
use warren_store::{Scope, UserRecord, UserRole, UserToken};

use super::{
    add_group, newest, reason,
    world::{Client, World},
};

async fn create(by: &Client, asked: CreateUserRequest) -> Result<String, (Code, String)> {
    match by.users().create(asked).await {
        Ok(made) => Ok(made.into_inner().token),
        Err(status) => {
            let (code, why) = reason(&status);
            Err((code, why.to_owned()))
        }
    }
}

fn asked(name: &str, customer: &str, group: &str) -> CreateUserRequest {
    let (name, role) = (name.into(), v1::UserRole::Admin.into());
    CreateUserRequest { name, role, customer: customer.into(), group: group.into(), ttl: None }
}

#[tokio::test]
async fn an_admin_makes_and_ends_users_of_its_own_scope_only() {
    let world = World::new().await;
    let chief = world.admin();
    for customer in ["acme", "zulu"] {
        chief.customers().create(CreateCustomerRequest { name: customer.into() }).await.unwrap();
    }
    add_group(&chief, "site", "acme").await;
    create(&chief, asked("zoe", "zulu", "")).await.unwrap();
    let ann = world.client(&create(&chief, asked("ann", "acme", "")).await.unwrap());

    // Names only need to be unique in ann's scope, and new groups get ann's customer by default.
    for (name, group) in [("zoe", ""), ("bob", ""), ("bob", "site")] {
        create(&ann, asked(name, "", group)).await.unwrap();
    }
    let made = ann.groups().create(CreateGroupRequest { name: "new".into(), ..Default::default() }).await;
    assert_eq!(made.unwrap().into_inner().customer, "acme");
    let shown = |client: &Client| {
        let mut users = client.users();
        async move {
            let users = users.list(ListUsersRequest::default()).await.unwrap().into_inner().users;
            users.into_iter().map(|user| (user.name, user.customer, user.group)).collect::<Vec<_>>()
        }
    };
    let of =
        |name: &str, customer: &str, group: &str| (name.to_owned(), customer.to_owned(), group.to_owned());
    let own =
        [of("ann", "acme", ""), of("bob", "acme", ""), of("zoe", "acme", ""), of("bob", "", "acme/site")];
    assert_eq!(shown(&ann).await, own);
    assert_eq!(shown(&chief).await.len(), own.len() + 2);

    let unknown = create(&ann, asked("eve", "zulu", "")).await;
    assert_eq!(unknown, Err((Code::NotFound, "unknown_customer".into())));
    for user in ["admin", "zulu/zoe"] {
        let unknown = ann
            .users()
            .delete(DeleteUserRequest { user: user.into(), revoke_tokens: false })
            .await
            .unwrap_err();
        assert_eq!(reason(&unknown), (Code::NotFound, "unknown_user"));
    }
    ann.users().delete(DeleteUserRequest { user: "bob".into(), revoke_tokens: false }).await.unwrap();
    let again =
        ann.users().delete(DeleteUserRequest { user: "bob".into(), revoke_tokens: false }).await.unwrap_err();
    assert_eq!(reason(&again), (Code::NotFound, "unknown_user"));
    ann.users()
        .delete(DeleteUserRequest { user: "acme/site/bob".into(), revoke_tokens: false })
        .await
        .unwrap();

    // A group without a customer may have a customer's name.
    add_group(&chief, "zulu", "").await;
    create(&chief, asked("zoe", "", "zulu")).await.unwrap();
    let two = chief
        .users()
        .delete(DeleteUserRequest { user: "zulu/zoe".into(), revoke_tokens: false })
        .await
        .unwrap_err();
    assert_eq!(reason(&two), (Code::InvalidArgument, "ambiguous_user"));
}

#[tokio::test]
async fn a_token_ends_when_it_was_said_and_a_renewed_one_at_once_or_later() {
    let world = World::new().await;
    let admin = world.admin();
    let token = create(&admin, CreateUserRequest { ttl: Some(time::seconds(3_600)), ..asked("ann", "", "") })
        .await
        .unwrap();
    let groups = async |token: &str| {
        let listed = world.client(token).groups().list(ListGroupsRequest::default()).await;
        listed.map(drop).map_err(|status| (reason(&status).1.to_owned(), status.message().to_owned()))
    };
    groups(&token).await.unwrap();
    let renew = async |overlap_s| {
        let asked =
            RenewUserRequest { user: "ann".into(), ttl: None, overlap: Some(time::seconds(overlap_s)) };
        admin.users().renew(asked).await.unwrap().into_inner()
    };
    let second = renew(60).await;
    let shown = second.user.unwrap();
    let left = |expires| (time::to_millis(expires) / 1_000).saturating_sub(warren_store::clock::now_s());
    assert!((3_500..=3_600).contains(&left(shown.expire_time)), "the lifetime is unchanged: {shown:?}");
    assert!((1..=60).contains(&left(shown.previous_token_expire_time)), "{shown:?}");
    for good in [&token, &second.token] {
        groups(good).await.unwrap();
    }
    let third = renew(0).await;
    groups(&third.token).await.unwrap();
    let (ended, told) = groups(&second.token).await.unwrap_err();
    assert_eq!((ended.as_str(), told.as_str()), ("token_expired", "the token for user `ann` has expired"));
    assert_eq!(groups(&token).await.unwrap_err().0, "invalid_token");
    let failed = ListAuditRequest { failed: true, ..newest(9) };
    let failed = admin.audit().list(failed).await.unwrap().into_inner().entries;
    let told: Vec<_> = failed.iter().map(|entry| [&*entry.actor, &entry.action, &entry.outcome]).collect();
    assert_eq!(
        told,
        [["(anonymous)", "users.sign-in", "invalid token"], ["ann", "groups.list", "token expired"]]
    );
    let long = RenewUserRequest { user: "ann".into(), ttl: None, overlap: Some(time::seconds(31 * 86_400)) };
    assert_eq!(reason(&admin.users().renew(long).await.unwrap_err()), (Code::InvalidArgument, "invalid"));
}

#[tokio::test]
async fn a_person_who_signed_in_has_a_session_that_ends_and_no_other_token() {
    let world = World::new().await;
    let now_s = warren_store::clock::now_s();
    let sign_in = async |number: u64, ends_s: u64| {
        let (token, id) = (secret::new_secret(), UserId::from_random(number));
        let person = UserRecord {
            id,
            name: id.to_string().parse().unwrap(),
            person: Some(format!("login.example:p{number}")),
            role: UserRole::Viewer,
            scope: Scope::All,
            created_s: now_s,
            token: UserToken { hash: secret::hash_secret(&token), created_s: now_s, expires_s: Some(ends_s) },
            former: None,
            creator: None,
        };
        world.context.store.users().sign_in(&person, now_s).await.unwrap();
        world.client(&token)
    };
    let (inside, ended) = (sign_in(1, now_s + 3_600).await, sign_in(2, now_s).await);
    inside.groups().list(ListGroupsRequest::default()).await.unwrap();
    let refused = create(&inside, asked("eve", "", "")).await;
    assert_eq!(refused, Err((Code::PermissionDenied, "permission_denied".into())));
    let audit = world.admin().audit().list(newest(1)).await.unwrap().into_inner();
    assert_eq!(audit.entries[0].actor, "login.example:p1");
    let late = ended.groups().list(ListGroupsRequest::default()).await.unwrap_err();
    assert_eq!(reason(&late), (Code::Unauthenticated, "token_expired"));
    let renew = RenewUserRequest { user: "login.example:p1".into(), ..Default::default() };
    let renewed = world.admin().users().renew(renew).await.unwrap_err();
    assert_eq!(reason(&renewed), (Code::FailedPrecondition, "sso_user"));
}
