# refused: a Service named db already exists
publicUrl: https://gateway.example.com
apply: {document: {groups: {a: {resources: {db: {listen: 5432}}}, b: {resources: {db: {listen: 5433}}}}}}
