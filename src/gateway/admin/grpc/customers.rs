//! The `Customers` service: manages the tenants that own groups.

use std::{collections::BTreeMap, slice};

use tonic::{Request, Response};
use warren_api::{
    time,
    v1::{
        CreateCustomerRequest, Customer, CustomerUsage, DailyUsage, DeleteCustomerRequest,
        DeleteCustomerResponse, GetCustomerRequest, GetCustomerUsageRequest, ListCustomersRequest,
        ListCustomersResponse, QuotaLimit, ServiceState, UpdateCustomerRequest,
        customers_server::Customers,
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
    api::{
        ScopedApi,
        group_summary::{StateFilter, assess_groups, severity_rank},
        owner_warning::warn_if_owned,
        pagination::PageRequest,
        scoped_store::ListedGroup,
    },
    validate,
};

const DEFAULT_USAGE_DAYS: u32 = 30;

/// The state of each customer's groups, by name.
type GroupStates = BTreeMap<CustomerId, BTreeMap<String, ServiceState>>;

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
        Ok(Response::new(
            list_customers(&api, request.into_inner()).await?,
        ))
    }

    async fn get(&self, request: Request<GetCustomerRequest>) -> RpcResult<Customer> {
        let api = self.scoped_api(&request)?;
        let customer = api.find_customer(&request.into_inner().customer).await?;
        let groups = summarize_groups(&api, slice::from_ref(&customer)).await?;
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

async fn list_customers(
    api: &ScopedApi,
    request: ListCustomersRequest,
) -> Result<ListCustomersResponse, Problem> {
    let page = PageRequest::parse("customers", request.page_size, &request.page_token)?;
    let filter = MetadataFilter::parse(&request.search, &request.external_id, &request.labels)?;
    let states = StateFilter {
        state: request.state(),
        unhealthy: request.unhealthy,
    };

    let selection = api.store.customers().matching(&filter);
    let (page, groups) = if states.is_empty() {
        let page = page.fetch(selection).await?;
        let groups = summarize_groups(api, &page.entries).await?;
        (page, groups)
    } else {
        // State is not in the store, so every customer has to be assessed.
        let mut customers = selection.all().await?;
        let groups = summarize_groups(api, &customers).await?;
        customers.retain(|customer| states.matches(state_of(&groups, customer.id)));
        (
            page.take(customers, |customer| customer.name.to_string()),
            groups,
        )
    };

    let customers = page.entries.into_iter();
    Ok(ListCustomersResponse {
        customers: customers
            .map(|customer| customer_to_proto(api, customer, &groups))
            .collect(),
        next_page_token: page.next_page_token,
        total_size: page.total_size,
    })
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
    Ok(customer_to_proto(&api, customer, &GroupStates::new()))
}

async fn update_customer(
    api: ScopedApi,
    params: UpdateCustomerRequest,
) -> Result<Customer, Problem> {
    let customer = api.find_customer(&params.customer).await?;
    let id = customer.id;
    warn_if_owned(&api, "customer", customer.name.as_str(), id).await?;
    let groups = summarize_groups(&api, &[customer]).await?;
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

async fn summarize_groups(
    api: &ScopedApi,
    customers: &[CustomerRecord],
) -> Result<GroupStates, Problem> {
    let ids: Vec<_> = customers.iter().map(|customer| customer.id).collect();
    let groups = api.store.groups().find_by_customers(&ids).await?;

    // Peer gateways then report only this customer's groups.
    let only_customer = match ids[..] {
        [id] => id.to_string(),
        _ => String::new(),
    };
    let listed = groups.iter().map(ListedGroup::from).collect();
    let assessed = assess_groups(api, &only_customer, listed).await;

    let mut summary = GroupStates::new();
    for (group, assessed) in groups.into_iter().zip(assessed) {
        if let Some(customer) = group.customer {
            let of_customer = summary.entry(customer.id).or_default();
            of_customer.insert(group.name.to_string(), assessed.state);
        }
    }
    Ok(summary)
}

fn state_of(groups: &GroupStates, customer: CustomerId) -> ServiceState {
    let states = groups.get(&customer).into_iter().flat_map(BTreeMap::values);
    let worst = states.copied().min_by_key(|state| severity_rank(*state));
    worst.unwrap_or(ServiceState::AwaitingSetup)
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

fn customer_to_proto(api: &ScopedApi, customer: CustomerRecord, groups: &GroupStates) -> Customer {
    let defaults = api.context.registry.quotas().defaults();
    Customer {
        id: customer.id.to_string(),
        name: customer.name.to_string(),
        create_time: time::from_seconds(customer.created_s),
        groups: groups
            .get(&customer.id)
            .into_iter()
            .flat_map(BTreeMap::keys)
            .cloned()
            .collect(),
        state: state_of(groups, customer.id).into(),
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
