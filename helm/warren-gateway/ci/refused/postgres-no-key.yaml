# refused: operatorKey.secret is required
publicUrl: https://gateway.example.com
store: {type: postgres, postgres: {url: postgres://warren@db/warren}}
