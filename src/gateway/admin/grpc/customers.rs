//! The `Customers` service: manages the tenants that own groups.

use rand::Rng;
use tonic::{Request, Response, Status};
use warren_api::{
    time,
    v1::{
        CreateCustomerRequest, Customer, DeleteCustomerRequest, DeleteCustomerResponse, GetCustomerRequest,
        ListCustomersRequest, ListCustomersResponse, customers_server::Customers,
    },
};
use warren_core::id::CustomerId;
use warren_store::{CustomerRecord, GroupRecord, Scope, clock::now_s};

use super::Services;
use crate::{
    api::{Api, pagination},
    error::Problem,
    validate,
};

#[tonic::async_trait]
impl Customers for Services {
    async fn create(&self, request: Request<CreateCustomerRequest>) -> Result<Response<Customer>, Status> {
        let work = |api: Api, _, asked: CreateCustomerRequest| async move {
            let id = CustomerId::from_random(rand::rng().random());
            let customer =
                CustomerRecord { id, name: validate::parse("name", &asked.name)?, created_s: now_s() };
            api.records.within(&Scope::All)?.customers().create(&customer).await?;
            api.notes.is(format_args!("customer {}", customer.id));
            Ok(shown(customer, &[]))
        };
        self.change(request, "customers.create", work, |asked| asked.name.clone()).await
    }

    async fn list(
        &self,
        request: Request<ListCustomersRequest>,
    ) -> Result<Response<ListCustomersResponse>, Status> {
        let api = self.api(&request)?;
        let groups = api.records.groups().await.map_err(Problem::from)?;
        let mut customers = api.records.customers().await.map_err(Problem::from)?;
        let (asked, total) = (request.get_ref(), pagination::count(&customers));
        let next = pagination::cut(&mut customers, asked.page_size, &asked.page_token, |customer| {
            customer.name.to_string()
        })?;
        let customers = customers.into_iter().map(|customer| shown(customer, &groups)).collect();
        Ok(Response::new(ListCustomersResponse { customers, next_page_token: next, total_size: total }))
    }

    async fn get(&self, request: Request<GetCustomerRequest>) -> Result<Response<Customer>, Status> {
        let api = self.api(&request)?;
        let customer = api.find_customer(&request.into_inner().customer).await?;
        let groups = api.records.groups().await.map_err(Problem::from)?;
        Ok(Response::new(shown(customer, &groups)))
    }

    async fn delete(
        &self,
        request: Request<DeleteCustomerRequest>,
    ) -> Result<Response<DeleteCustomerResponse>, Status> {
        let work = |api: Api, _, asked: DeleteCustomerRequest| async move {
            let customer = api.find_customer(&asked.customer).await?;
            api.records.within(&Scope::All)?.customers().delete(customer.id, now_s()).await?;
            api.notes.was(format_args!("customer {}", customer.id));
            Ok(DeleteCustomerResponse {})
        };
        self.change(request, "customers.delete", work, |asked| asked.customer.clone()).await
    }
}

fn shown(customer: CustomerRecord, groups: &[GroupRecord]) -> Customer {
    let own = groups.iter().filter(|group| group.is_of(customer.id));
    Customer {
        id: customer.id.to_string(),
        name: customer.name.to_string(),
        create_time: time::from_seconds(customer.created_s),
        groups: own.map(|group| group.name.to_string()).collect(),
    }
}
