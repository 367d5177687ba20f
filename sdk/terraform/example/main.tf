# Onboards a customer with one site and one PostgreSQL database. It needs `warren` in PATH, and two files, whose
# contents never enter the state:
#
#   warren site-key new > site.key
#   printf %s 'THE DATABASE PASSWORD' > orders-db.password
#
# After `tofu apply`, this prints the command to run at the site:
#
#   tofu output -raw install_command | sed "s/<SITE_KEY>/$(cat site.key)/"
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
  # The install command then has a place for the site key.
  site_key_placeholder = true
}

# Seals the password with the site key, so that only the site's agents can read it.
resource "terraform_data" "orders_password" {
  triggers_replace = [warren_group.plant.id, var.database]

  provisioner "local-exec" {
    command = "warren secrets set orders-db --group \"$GROUP\" --for \"$DATABASE\" --site-key site.key --from-file orders-db.password"
    environment = {
      GROUP    = warren_group.plant.qualified_name
      DATABASE = var.database
    }
  }
}

resource "warren_resource" "orders" {
  group      = warren_group.plant.qualified_name
  name       = "orders"
  target     = var.database
  postgres   = { user = "app", password = { secret = "orders-db" }, database = "shop" }
  depends_on = [terraform_data.orders_password]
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
