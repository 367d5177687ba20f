# refused: taget
publicUrl: https://gateway.example.com
apply: {document: {groups: {site: {resources: {db: {taget: "db:5432"}}}}}}
