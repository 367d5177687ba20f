//! The `Customers` service: manages the tenants that own groups.

use rand::Rng;
use tonic::{Request, Response};
use warren_api::{
    time,
    v1::{
        CreateCustomerRequest, Customer, DeleteCustomerRequest, DeleteCustomerResponse,
        GetCustomerRequest, ListCustomersRequest, ListCustomersResponse, QuotaLimit,
        UpdateCustomerRequest, customers_server::Customers,
    },
};
use warren_core::{
    id::CustomerId,
    limits::quota::{MAX_LIMIT, Quota, Quotas},
    metadata::{Metadata, MetadataFilter, MetadataUpdate},
};
use warren_store::{CustomerRecord, GroupRecord, Keys, Scope, Updated, clock::now_s};

use super::{AdminServices, RpcResult};
use crate::{
    api::{ScopedApi, pagination},
    auth::Actor,
    error::Problem,
    validate,
};

#[tonic::async_trait]
impl Customers for AdminServices {
    async fn create(&self, request: Request<CreateCustomerRequest>) -> RpcResult<Customer> {
        self.run_audited_change(request, "customers.create", create_customer, |params| {
            params.name.clone()
        })
        .await
    }

    async fn list(
        &self,
        request: Request<ListCustomersRequest>,
    ) -> RpcResult<ListCustomersResponse> {
        let api = self.scoped_api(&request)?;
        let groups = api.store.groups().await.map_err(Problem::from)?;
        let mut customers = api.store.customers().await.map_err(Problem::from)?;
        let params = request.get_ref();
        let filter = MetadataFilter::parse(&params.search, &params.external_id, &params.labels)
            .map_err(Problem::from)?;
        customers.retain(|customer| filter.matches(customer.name.as_str(), &customer.metadata));
        let total = pagination::count_u32(&customers);
        let next = pagination::paginate(
            &mut customers,
            params.page_size,
            &params.page_token,
            |customer| customer.name.to_string(),
        )?;
        let customers = customers
            .into_iter()
            .map(|customer| customer_to_proto(&api, customer, &groups))
            .collect();
        Ok(Response::new(ListCustomersResponse {
            customers,
            next_page_token: next,
            total_size: total,
        }))
    }

    async fn get(&self, request: Request<GetCustomerRequest>) -> RpcResult<Customer> {
        let api = self.scoped_api(&request)?;
        let customer = api.find_customer(&request.into_inner().customer).await?;
        let groups = api.store.groups().await.map_err(Problem::from)?;
        Ok(Response::new(customer_to_proto(&api, customer, &groups)))
    }

    async fn update(&self, request: Request<UpdateCustomerRequest>) -> RpcResult<Customer> {
        self.run_audited_change(request, "customers.update", update_customer, |params| {
            params.customer.clone()
        })
        .await
    }

    async fn delete(
        &self,
        request: Request<DeleteCustomerRequest>,
    ) -> RpcResult<DeleteCustomerResponse> {
        self.run_audited_change(request, "customers.delete", delete_customer, |params| {
            params.customer.clone()
        })
        .await
    }
}

async fn create_customer(
    api: ScopedApi,
    _: Actor,
    params: CreateCustomerRequest,
) -> Result<Customer, Problem> {
    let id = CustomerId::from_random(rand::rng().random());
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
    api.store
        .checked_for_scope(&Scope::All)?
        .customers()
        .create(&customer)
        .await?;
    api.audit
        .record_new_value(format_args!("customer {}", customer.id));
    api.audit
        .record_lines(Metadata::default().diff(&customer.metadata));
    Ok(customer_to_proto(&api, customer, &[]))
}

async fn update_customer(
    api: ScopedApi,
    _: Actor,
    params: UpdateCustomerRequest,
) -> Result<Customer, Problem> {
    let id = api.find_customer(&params.customer).await?.id;
    let groups = api.store.groups().await?;
    let update = MetadataUpdate::new(
        params.display_name.as_deref(),
        params.external_id.as_deref(),
        &params.labels,
    );
    let quotas = parse_quotas(&params.quotas)?;
    let store = api.store.checked_for_scope(&Scope::All)?;
    let Updated { old, mut new } = store.customers().update(id, &update).await?;
    api.audit.record_lines(old.metadata.diff(&new.metadata));
    if !quotas.0.is_empty() {
        new = store.customers().update_quotas(id, &quotas).await?.new;
        api.audit.record_commit();
        for quota in quotas.0.keys() {
            let lines = [('-', &old), ('+', &new)]
                .into_iter()
                .filter_map(|(sign, customer)| {
                    Some(format!(
                        "{sign} quota {quota} {}",
                        customer.quotas.0.get(quota)?
                    ))
                });
            api.audit.record_lines(lines.collect());
        }
        let changed = Keys::Only([new.id].into());
        api.context
            .registry
            .quotas()
            .reload(store, &changed)
            .await?;
    }
    Ok(customer_to_proto(&api, new, &groups))
}

async fn delete_customer(
    api: ScopedApi,
    _: Actor,
    params: DeleteCustomerRequest,
) -> Result<DeleteCustomerResponse, Problem> {
    let customer = api.find_customer(&params.customer).await?;
    api.store
        .checked_for_scope(&Scope::All)?
        .customers()
        .delete(customer.id, now_s())
        .await?;
    api.audit
        .record_old_value(format_args!("customer {}", customer.id));
    Ok(DeleteCustomerResponse {})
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

fn customer_to_proto(
    api: &ScopedApi,
    customer: CustomerRecord,
    groups: &[GroupRecord],
) -> Customer {
    let defaults = api.context.registry.quotas().defaults();
    let owned = groups.iter().filter(|group| group.belongs_to(customer.id));
    Customer {
        id: customer.id.to_string(),
        name: customer.name.to_string(),
        create_time: time::from_seconds(customer.created_s),
        groups: owned.map(|group| group.name.to_string()).collect(),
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
