# with: --move-from=
publicUrl: https://gateway.example.com:8443/
store:
  type: postgres
  moveFromSqlite: true
  postgres:
    url: postgres://warren@db.example.com/warren?sslrootcert=/etc/warren/store/ca.pem
    passwordSecret: warren-db
    caSecret: warren-db-ca
operatorKey: {secret: warren-operator-key}
