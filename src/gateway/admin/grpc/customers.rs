//! The `Customers` service: manages the tenants that own groups.

use rand::Rng;
use tonic::{Request, Response};
use warren_api::{
    time,
    v1::{
        CreateCustomerRequest, Customer, DeleteCustomerRequest, DeleteCustomerResponse, GetCustomerRequest,
        ListCustomersRequest, ListCustomersResponse, customers_server::Customers,
    },
};
use warren_core::id::CustomerId;
use warren_store::{CustomerRecord, GroupRecord, Scope, clock::now_s};

use super::{AdminServices, RpcResult};
use crate::{
    api::{ScopedApi, pagination},
    error::Problem,
    validate,
};

#[tonic::async_trait]
impl Customers for AdminServices {
    async fn create(&self, request: Request<CreateCustomerRequest>) -> RpcResult<Customer> {
        let apply = |api: ScopedApi, _, params: CreateCustomerRequest| async move {
            let id = CustomerId::from_random(rand::rng().random());
            let customer =
                CustomerRecord { id, name: validate::parse_field("name", &params.name)?, created_s: now_s() };
            api.store.checked_for_scope(&Scope::All)?.customers().create(&customer).await?;
            api.audit.record_new_value(format_args!("customer {}", customer.id));
            Ok(customer_to_proto(customer, &[]))
        };
        self.run_audited_change(request, "customers.create", apply, |params| params.name.clone()).await
    }

    async fn list(&self, request: Request<ListCustomersRequest>) -> RpcResult<ListCustomersResponse> {
        let api = self.scoped_api(&request)?;
        let groups = api.store.groups().await.map_err(Problem::from)?;
        let mut customers = api.store.customers().await.map_err(Problem::from)?;
        let (params, total) = (request.get_ref(), pagination::count_u32(&customers));
        let next = pagination::paginate(&mut customers, params.page_size, &params.page_token, |customer| {
            customer.name.to_string()
        })?;
        let customers = customers.into_iter().map(|customer| customer_to_proto(customer, &groups)).collect();
        Ok(Response::new(ListCustomersResponse { customers, next_page_token: next, total_size: total }))
    }

    async fn get(&self, request: Request<GetCustomerRequest>) -> RpcResult<Customer> {
        let api = self.scoped_api(&request)?;
        let customer = api.find_customer(&request.into_inner().customer).await?;
        let groups = api.store.groups().await.map_err(Problem::from)?;
        Ok(Response::new(customer_to_proto(customer, &groups)))
    }

    async fn delete(&self, request: Request<DeleteCustomerRequest>) -> RpcResult<DeleteCustomerResponse> {
        let apply = |api: ScopedApi, _, params: DeleteCustomerRequest| async move {
            let customer = api.find_customer(&params.customer).await?;
            api.store.checked_for_scope(&Scope::All)?.customers().delete(customer.id, now_s()).await?;
            api.audit.record_old_value(format_args!("customer {}", customer.id));
            Ok(DeleteCustomerResponse {})
        };
        self.run_audited_change(request, "customers.delete", apply, |params| params.customer.clone()).await
    }
}

fn customer_to_proto(customer: CustomerRecord, groups: &[GroupRecord]) -> Customer {
    let owned = groups.iter().filter(|group| group.belongs_to(customer.id));
    Customer {
        id: customer.id.to_string(),
        name: customer.name.to_string(),
        create_time: time::from_seconds(customer.created_s),
        groups: owned.map(|group| group.name.to_string()).collect(),
    }
}
