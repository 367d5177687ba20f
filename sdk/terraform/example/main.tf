# Onboards a customer with one site and one PostgreSQL database.
terraform {
  required_providers {
    warren = { source = "terraform.local/warren/warren" }
  }
}

# Reads WARREN_API, WARREN_TOKEN and WARREN_CA.
provider "warren" {}

variable "database" {
  description = "The database's HOST:PORT at the site."
  default     = "db.corp.internal:5432"
}

resource "warren_customer" "acme" {
  name         = "acme"
  display_name = "Acme Corp"
}

resource "warren_group" "plant" {
  customer = warren_customer.acme.name
  name     = "plant"
  # Destroying the group then revokes its agents.
  force_destroy = true
}

resource "warren_registration_token" "plant" {
  group    = warren_group.plant.qualified_name
  ttl      = "72h"
  max_uses = 3
}

resource "warren_resource" "orders" {
  group  = warren_group.plant.qualified_name
  name   = "orders"
  target = var.database
  # The site has the password, under this name.
  postgres = { user = "app", password = { secret = "orders-db" }, database = "shop" }
}

resource "warren_caller" "etl" {
  customer = warren_customer.acme.name
  name     = "etl"
  allow    = [warren_resource.orders.id]
}

resource "warren_user" "support" {
  customer = warren_customer.acme.name
  name     = "support"
  role     = "viewer"
  ttl      = "720h"
}

resource "warren_webhook" "status" {
  customer    = warren_customer.acme.name
  url         = "https://hooks.example.com/warren"
  event_types = ["warren.agent.disconnected"]
}

output "install_command" {
  value     = warren_registration_token.plant.install.linux.command
  sensitive = true
}

output "database_host" {
  value = warren_resource.orders.host
}

output "caller_token" {
  value     = warren_caller.etl.token
  sensitive = true
}
