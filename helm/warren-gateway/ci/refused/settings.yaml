# refused: listen
publicUrl: https://gateway.example.com
config: {listen: "0.0.0.0:443"}
