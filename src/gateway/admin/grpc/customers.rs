//! The `Customers` service: manages the tenants that own groups.

use std::collections::{BTreeMap, BTreeSet};

use tonic::{Request, Response};
use warren_api::{
    time,
    v1::{
        CreateCustomerRequest, Customer, CustomerUsage, DailyUsage, DeleteCustomerRequest,
        DeleteCustomerResponse, GetCustomerRequest, GetCustomerUsageRequest, ListCustomersRequest,
        ListCustomersResponse, QuotaLimit, UpdateCustomerRequest, customers_server::Customers,
    },
};
use warren_core::{
    id::CustomerId,
    limits::quota::{MAX_LIMIT, Quota, Quotas},
    metadata::{Metadata, MetadataFilter, MetadataUpdate},
};
use warren_problem::{Problem, RpcResult};
use warren_store::{
    CustomerRecord, Scope, Updated,
    clock::now_s,
    repository::daily_usage::{RETENTION_DAYS, SECONDS_PER_DAY},
};

use super::AdminServices;
use crate::{
    api::{ScopedApi, owner_warning::warn_if_owned, pagination::PageRequest},
    validate,
};

const DEFAULT_USAGE_DAYS: u32 = 30;

/// The names of each customer's groups.
type GroupNames = BTreeMap<CustomerId, BTreeSet<String>>;

impl Customers for AdminServices {
    async fn create(&self, request: Request<CreateCustomerRequest>) -> RpcResult<Customer> {
        self.run_change(request, create_customer, |params| params.name.clone())
            .await
    }

    async fn list(
        &self,
        request: Request<ListCustomersRequest>,
    ) -> RpcResult<ListCustomersResponse> {
        let api = self.scoped_api(&request)?;
        let params = request.get_ref();
        let page = PageRequest::parse("customers", params.page_size, &params.page_token)?;
        let filter = MetadataFilter::parse(&params.search, &params.external_id, &params.labels)
            .map_err(Problem::from)?;
        let page = page.fetch(api.store.customers().matching(&filter)).await?;
        let ids: Vec<_> = page.entries.iter().map(|customer| customer.id).collect();
        let groups = group_names(&api, &ids).await?;
        let customers = page
            .entries
            .into_iter()
            .map(|customer| customer_to_proto(&api, customer, &groups))
            .collect();
        Ok(Response::new(ListCustomersResponse {
            customers,
            next_page_token: page.next_page_token,
            total_size: page.total_size,
        }))
    }

    async fn get(&self, request: Request<GetCustomerRequest>) -> RpcResult<Customer> {
        let api = self.scoped_api(&request)?;
        let customer = api.find_customer(&request.into_inner().customer).await?;
        let groups = group_names(&api, &[customer.id]).await?;
        Ok(Response::new(customer_to_proto(&api, customer, &groups)))
    }

    async fn get_usage(
        &self,
        request: Request<GetCustomerUsageRequest>,
    ) -> RpcResult<CustomerUsage> {
        let api = self.scoped_api(&request)?;
        Ok(Response::new(load_usage(&api, request.into_inner()).await?))
    }

    async fn update(&self, request: Request<UpdateCustomerRequest>) -> RpcResult<Customer> {
        self.run_change(request, update_customer, |params| params.customer.clone())
            .await
    }

    async fn delete(
        &self,
        request: Request<DeleteCustomerRequest>,
    ) -> RpcResult<DeleteCustomerResponse> {
        self.run_change(request, delete_customer, |params| params.customer.clone())
            .await
    }
}

async fn create_customer(
    api: ScopedApi,
    params: CreateCustomerRequest,
) -> Result<Customer, Problem> {
    let id = CustomerId::from_random(rand::random());
    let name = validate::parse_new_name::<CustomerId>(&params.name)?;
    let metadata = MetadataUpdate::new(
        Some(&params.display_name),
        Some(&params.external_id),
        &params.labels,
    )
    .to_metadata()?;
    let customer = CustomerRecord {
        metadata,
        ..CustomerRecord::new(id, name, now_s())
    };
    api.audit
        .record_new_value(format_args!("customer {}", customer.id));
    api.audit
        .record_lines(Metadata::default().diff(&customer.metadata));
    api.store
        .checked_for_scope(&Scope::All)?
        .customers()
        .create(&customer)
        .await?;
    Ok(customer_to_proto(&api, customer, &GroupNames::new()))
}

async fn update_customer(
    api: ScopedApi,
    params: UpdateCustomerRequest,
) -> Result<Customer, Problem> {
    let CustomerRecord { id, name, .. } = api.find_customer(&params.customer).await?;
    warn_if_owned(&api, "customer", name.as_str(), id).await?;
    let groups = group_names(&api, &[id]).await?;
    let update = MetadataUpdate::new(
        params.display_name.as_deref(),
        params.external_id.as_deref(),
        &params.labels,
    );
    let quotas = parse_quotas(&params.quotas)?;
    let store = api.store.checked_for_scope(&Scope::All)?;
    let Updated { new, .. } = store.customers().update(id, &update, &quotas).await?;

    Ok(customer_to_proto(&api, new, &groups))
}

async fn delete_customer(
    api: ScopedApi,
    params: DeleteCustomerRequest,
) -> Result<DeleteCustomerResponse, Problem> {
    let customer = api.find_customer(&params.customer).await?;
    warn_if_owned(&api, "customer", customer.name.as_str(), customer.id).await?;
    api.audit
        .record_old_value(format_args!("customer {}", customer.id));
    api.store
        .checked_for_scope(&Scope::All)?
        .customers()
        .delete(customer.id, now_s())
        .await?;
    Ok(DeleteCustomerResponse {})
}

async fn load_usage(
    api: &ScopedApi,
    request: GetCustomerUsageRequest,
) -> Result<CustomerUsage, Problem> {
    let count = match request.days {
        0 => DEFAULT_USAGE_DAYS,
        1..=RETENTION_DAYS => request.days,
        _ => {
            return Err(Problem::invalid_field(
                "days",
                format!("must be at most {RETENTION_DAYS}"),
            ));
        }
    };
    let customer = api.find_customer(&request.customer).await?;
    let id = customer.id;
    let store = api
        .store
        .checked_for_scope(&Scope::Customer(customer.into()))?;
    let today = now_s() / SECONDS_PER_DAY;
    let first_day = (today + 1).saturating_sub(count.into());
    let stored = store.daily_usage().list(id, first_day).await?;
    let days = (first_day..=today).map(|day| {
        let usage = stored.get(&day).copied().unwrap_or_default();
        DailyUsage {
            start_time: time::from_seconds(day * SECONDS_PER_DAY),
            sessions: usage.sessions,
            failed_sessions: usage.failed_sessions,
            bytes_to_target: usage.bytes_to_target,
            bytes_to_caller: usage.bytes_to_caller,
        }
    });
    Ok(CustomerUsage {
        days: days.collect(),
    })
}

async fn group_names(api: &ScopedApi, customers: &[CustomerId]) -> Result<GroupNames, Problem> {
    let mut names = GroupNames::new();
    for group in api.store.groups().find_by_customers(customers).await? {
        if let Some(customer) = group.customer {
            names
                .entry(customer.id)
                .or_default()
                .insert(group.name.to_string());
        }
    }
    Ok(names)
}

fn parse_quotas(limits: &[QuotaLimit]) -> Result<Quotas, Problem> {
    let mut quotas = Quotas::default();
    for QuotaLimit { name, limit } in limits {
        if *limit > MAX_LIMIT {
            return Err(Problem::invalid_field(
                "quotas",
                format!("a limit must be at most {MAX_LIMIT}"),
            ));
        }
        quotas
            .0
            .insert(validate::parse_field("quotas", name)?, *limit);
    }
    Ok(quotas)
}

fn customer_to_proto(api: &ScopedApi, customer: CustomerRecord, groups: &GroupNames) -> Customer {
    let defaults = api.context.registry.quotas().defaults();
    Customer {
        id: customer.id.to_string(),
        name: customer.name.to_string(),
        create_time: time::from_seconds(customer.created_s),
        groups: groups
            .get(&customer.id)
            .into_iter()
            .flatten()
            .cloned()
            .collect(),
        quotas: Quota::ALL
            .iter()
            .map(|quota| QuotaLimit {
                name: quota.to_string(),
                limit: customer.quotas.limit(*quota, &defaults),
            })
            .collect(),
        display_name: customer.metadata.display_name,
        external_id: customer.metadata.external_id,
        labels: customer.metadata.labels.into_iter().collect(),
    }
}
