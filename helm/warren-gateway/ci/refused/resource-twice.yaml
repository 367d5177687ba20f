# refused: a Service named a-b-c already exists
publicUrl: https://gateway.example.com
apply: {document: {groups: {a: {resources: {b-c: {listen: 5432}}}, a-b: {resources: {c: {listen: 5433}}}}}}
