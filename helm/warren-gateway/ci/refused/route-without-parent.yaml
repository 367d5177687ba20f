# refused: tlsRoute.parentRefs is required
publicUrl: https://gateway.example.com
tlsRoute: {enabled: true}
