# refused: external_id
publicUrl: https://gateway.example.com
apply: {document: {customers: {acme: {external_id: 0012345}}}}
