# refused: data_dir
gateways: [https://gateway.example.com]
config: {data_dir: /tmp, egress: {allow: ["*"]}}
