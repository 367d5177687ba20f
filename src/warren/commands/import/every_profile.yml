# A Workato agent's config with every profile type. Tests replace each `$PW` with a password.
config:
  autoReload: true
server:
  classpath: [lib_ext]
  staging: spool
logging:
  cloud: false
  workato: warn
  sql: trace
proxy:
  host: proxy.plant.example
  port: 3128
  username: svc proxy
  password: "$PW"
secrets:
  provider: azure
  vault: plant-vault
  clientId: importer
  clientSecret: "$PW"

database:
  Orders: &orders
    adapter: postgresql
    host: pg.plant.example
    database: "0042"
    username: etl
    password: "$PW"
    pooled: {maxSize: 4}
    ssl: {cert: /etc/pki/plant ca.pem, verifyHost: true}
  orders:
    <<: *orders
    host: pg-copy.plant.example
    password: {secret: orders-password, vault: other-vault}
    ssl: {trustAll: true}
    color: "$PW"
  ledger:
    url: "jdbc:postgresql://pg-a.plant.example,[fd00::2]:5433/ledger?user=books&password=$PW&sslmode=verify-full&tcpKeepAlive=true"
  stock:
    adapter: mysql
    host: localhost
    username: stock
    password: {encrypted: "$PW"}
  parts:
    url: "jdbc:mysql://parts:$PW@my.plant.example:3307/parts?sslMode=DISABLED"
  marts: {adapter: redshift, host: marts.plant.example, database: dev, username: bi, password: "$PW"}
  payroll:
    url: "jdbc:sqlserver://sql.plant.example\\HR:1444;databaseName=pay;user=hr;password={$PW};trustServerCertificate=true"
  crm: {adapter: sqlserver, host: sql.plant.example, username: crm, password: "$PW"}
  named_instance: {url: 'jdbc:sqlserver://sql.plant.example\MES', username: mes, password: "$PW"}
  erp_sid: {adapter: oracle, host: ora.plant.example, database: ERP, username: erp, password: "$PW"}
  erp_service: {url: "jdbc:oracle:thin:erp/$PW@//ora.plant.example:1522/ERP"}
  erp_rac:
    url: jdbc:oracle:thin:@(DESCRIPTION=(ADDRESS=(HOST=rac-a)(PORT=1523))(ADDRESS=(HOST=rac-b)))
  host_db:
    adapter: jdbc
    url: "jdbc:db2://db2.plant.example:50000/PROD:user=batch;password=$PW;"
    driverClass: com.ibm.db2.jcc.DB2Driver
jdbc:
  lake: {url: "jdbc:trino://lake.plant.example:8080/hive", username: lake}

files:
  drawings: {base: /srv/drawings}
  scans: {base: 'D:\Scans'}
ftp:
  labels: {hostname: ftp.plant.example, user: print, password: "$PW", ssl: {implicit: false}}
sftp:
  edi: {host: edi.plant.example, port: 2222, username: edi, passphrase: "$PW"}
smb:
  archive: {host: nas.plant.example, shareName: Archive, username: nas, password: "$PW"}
sap:
  direct:
    network_connection: {gateway_host: sap.plant.example, system_number: "07"}
    user_logon: {client: "100", user: RFC, password: "$PW"}
  balanced:
    network_connection: {message_server_host: sapms.plant.example, system_id: PRD}
    jco_overrides: {jco.client.msserv: "3607"}
jms:
  line_events:
    provider: activemq
    url: failover:(tcp://mq-a.plant.example:61616,ssl://mq-b.plant.example:61617)?randomize=false
  bus: {provider: custom, remoteURI: "amqps://bus.plant.example?jms.password=$PW"}
  queue: {provider: amazon-sqs, region: eu-west-1, secretKey: "$PW"}
kafka:
  telemetry:
    url: kafka+ssl://k1.plant.example:9093,kafka+ssl://k2.plant.example:9093
    sasl.jaas.config: "org.example.LoginModule required password=$PW;"
    ssl.keystore.key:
    |
      $PW
ldap:
  staff:
    url: [ldap://dc1.plant.example, ldaps://dc2.plant.example]
    username: cn=reader,dc=plant,dc=example
    password: "$PW"
    base: dc=plant,dc=example
http:
  connectTimeout: 3000
  ssl: {key: "$PW"}
ntlm:
  intranet: {auth: "web:$PW@PLANT/ws", base_url: "https://intranet.plant.example", trustAll: true}
  reports: {auth: PLANT/ws, username: report, password: "$PW", base_url: "http://reports.plant.example:8080/r"}
extensions:
  signer: {controllerClass: example.Signer, secret: "$PW"}

command_line_scripts:
  Maintenance:
    concurrency_limit: 2
    timeout: 7200
    scripts:
      tag:
        name: Tag a file
        command: [/opt/tag, '{"path":"{{ file }}","raw":"{file}"}', {value: --force, if: force}]
        parameters: [{name: file}, {name: force, schema: {optional: true, pick_list: [[Yes, "1"], a.b]}}]
      count:
        command: [sh, -c, "wc -l < {{file}}"]
        parameters: [{name: file, quote: '"'}, {name: unused}]
      dump:
        command: [/usr/bin/mysqldump, "-p$PW", stock]
      loop:
        command: [/opt/each, "{{#items}}{{.}}{{/items}}"]
telemetry:
  token: "$PW"
